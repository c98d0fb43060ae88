"""Advice on which snapshots and clones to delete, for the status, `df` and `NoSpace`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable

from blockstore.codec.messages import RetainedSpace
from blockstore.config import CHUNK_BYTES_MAX
from blockstore.formatting import format_size

CHOICES_MAX = 5
ADVISED_CHUNKS_MIN = 1 / 16
"""No deletion is advised that frees less than this fraction of a full chunk."""
GROUP_ADVICE_GAIN_MIN = 1.5
"""Deleting several snapshots or clones is advised only if that frees this much more than deleting one."""


def choose_largest(choices: Iterable[RetainedSpace], n_max: int) -> tuple[RetainedSpace, ...]:
    """Return the `n_max` largest single deletions and groups of each disk class, the largest first."""
    counts, largest = Counter[tuple[str, bool]](), list[RetainedSpace]()
    for choice in sorted(choices, key=lambda each: (-each.freed_bytes, each.n_deletions, each.volume)):
        kind = choice.disk_class, choice.n_deletions == 1
        counts[kind] += 1
        if counts[kind] <= n_max:
            largest.append(choice)
    return tuple(largest)


def has_snapshots(choice: RetainedSpace, existing: Container[str]) -> bool:
    """Return False if a snapshot that the choice names has been deleted."""
    return not choice.n_snapshots or (choice.first_snapshot in existing and choice.last_snapshot in existing)


def describe_choice(choice: RetainedSpace) -> str:
    """Return a phrase such as `clone rescue and snapshot photos@monday`."""
    parts, first = list[str](), f"{choice.volume}@{choice.first_snapshot}"
    if choice.n_clones == 1:
        parts.append(f"clone {choice.clones[0]}")
    elif choice.n_clones:
        others = ", ..." if choice.n_clones > len(choice.clones) else ""
        parts.append(f"{choice.n_clones} clones of {choice.volume} ({', '.join(choice.clones)}{others})")
    if choice.n_snapshots == 1:
        parts.append(f"snapshot {first}{' (held)' if choice.is_held else ''}")
    elif choice.n_snapshots:
        last, held = f"{choice.volume}@{choice.last_snapshot}", " (some held)" if choice.is_held else ""
        parts.append(f"the {choice.n_snapshots} snapshots from {first} to {last}{held}")
    return " and ".join(parts)


def advise_deletions(choices: Iterable[RetainedSpace]) -> str:
    """Name the snapshot or clone that frees the most, and a group that frees much more. Return "" if none."""
    advised: list[RetainedSpace] = []
    bytes_min = ADVISED_CHUNKS_MIN * CHUNK_BYTES_MAX
    largest = choose_largest((choice for choice in choices if choice.freed_bytes >= bytes_min), 1)
    for is_single in (True, False):
        best = next((choice for choice in largest if (choice.n_deletions == 1) == is_single), None)
        if best and (not advised or best.freed_bytes >= GROUP_ADVICE_GAIN_MIN * advised[0].freed_bytes):
            advised.append(best)
    sentences = [
        f"Deleting {describe_choice(choice)} would free about {format_size(choice.freed_bytes)}."
        for choice in advised
    ]
    if any(choice.n_clones for choice in advised):
        sentences.append("A clone may hold the only copy of its data, so first copy out what you need.")
    return " ".join(sentences)
