"""Writers with stale views of one file lose no data, tested against a model of `ChangeKeys`."""

from __future__ import annotations

import random

from blockstore.codec.messages import ABSENT, ANY
from blockstore.models.tree import DATA, SPAN_BYTES, Inode, block_key, decode_inode, encode_inode, span_key
from blockstore.models.tree_blocks import (
    BLOCKS_MAX,
    InodeLocation,
    SpanHead,
    SpanSlice,
    blocks_in,
    count_fitting_plans,
    decode_bits,
    group_by_span,
    overlay_blocks,
    plan_span,
    write,
)  # fmt: skip
from blockstore.volume.journal.state import with_numbers
from tests.support.seeds import seeds

STORAGE_KEY, NUMBER = b"eHOME", 7


class Owner:
    """Keys with their sequence, metadata and value."""

    def __init__(self, content: bytes) -> None:
        self.sequence = 1
        inode = Inode(NUMBER, 0o100644, size=len(content), data=NUMBER)
        self.keys = {STORAGE_KEY: (1, encode_inode(inode), content[:SPAN_BYTES])}
        for start in range(SPAN_BYTES, len(content), SPAN_BYTES):
            key = span_key(NUMBER, start // SPAN_BYTES)
            self.keys[key] = (1, b"", content[start : start + SPAN_BYTES])

    def location(self) -> InodeLocation:
        sequence, meta, _ = self.keys[STORAGE_KEY]
        return InodeLocation(STORAGE_KEY, decode_inode(meta, ""), sequence)

    def head(self, span: int) -> SpanHead:
        sequence, meta, _ = self.keys.get(span_key(NUMBER, span), (ABSENT, b"", b""))
        return SpanHead(sequence, decode_bits(meta, ""))

    def read(self, piece: SpanSlice) -> bytes:
        span, low, high = piece
        base = self.keys.get(span_key(NUMBER, span) if span else STORAGE_KEY, (0, b"", b""))[2]
        blocks = blocks_in(self.head(span).bits if self.location().inode.has_blocks else 0, low, high)
        return overlay_blocks(
            piece, base[low:high], {n: self.keys[block_key(NUMBER, span, n)][2] for n in blocks}
        )

    def content(self) -> bytes:
        size = self.location().inode.size
        spans = range(-(-size // SPAN_BYTES))
        pieces = [SpanSlice(span, 0, min(size - span * SPAN_BYTES, SPAN_BYTES)) for span in spans]
        return b"".join(map(self.read, pieces))

    def n_blocks(self, span: int) -> int:
        """Count the span's blocks, excluding zero blocks, which have no value."""
        blocks = blocks_in(self.head(span).bits)
        return sum(bool(self.keys[block_key(NUMBER, span, n)][2]) for n in blocks)

    def execute(self, change) -> bool:
        conditions = [
            *change.conditions.items(),
            *((key, mutation.expected) for key, mutation in change.mutations.items()),
        ]
        if any(
            self.keys.get(key, (ABSENT,))[0] != expected for key, expected in conditions if expected != ANY
        ):
            return False
        assert all(which == DATA and low == NUMBER for _, which, low, _ in change.bounds)
        self.sequence += 1
        updates = {}
        for key, mutation in change.mutations.items():
            if mutation.source:
                meta = self.keys[mutation.source][1] if mutation.meta is None else mutation.meta
                updates[key] = (
                    self.sequence,
                    with_numbers(meta, mutation.numbers),
                    self.keys[mutation.source][2],
                )
            elif mutation.meta is None:
                assert key in self.keys, "an owner refuses to delete what is not there"
            else:
                updates[key] = (self.sequence, mutation.meta, change.values.get(key, b""))
        for key in change.mutations:
            self.keys.pop(key, None)
        self.keys |= updates
        return True


def apply_write(
    owner: Owner, seen: tuple[InodeLocation, dict[int, SpanHead]], run, *, is_alone: bool
) -> bool:
    """Apply one write based on a possibly stale view of the file."""
    location, heads = seen
    plans = [
        plan_span(location.inode, span, parts, heads[span]) for span, parts in group_by_span([run]).items()
    ]
    assert count_fitting_plans(plans) == len(plans)
    previous = {piece: owner.read(piece) for plan in plans for piece in plan.ranges_to_read}
    return owner.execute(write(location, plans, previous, 5, is_exclusive=is_alone).change)


def test_concurrent_writers_lose_no_bytes() -> None:
    for seed in seeds(3):
        rng = random.Random(seed)
        model = bytearray(rng.randbytes(2 * SPAN_BYTES + 300_000))
        owner = Owner(bytes(model))

        def look(owner: Owner = owner) -> tuple[InodeLocation, dict[int, SpanHead]]:
            return owner.location(), {span: owner.head(span) for span in range(5)}

        seen, n_refused, n_blocks = {writer: look() for writer in "ab"}, 0, 0
        for _ in range(250):
            writer = rng.choice("ab")
            n_bytes = rng.choice([100, 4096, 4096, 9_000, 9_000, 400_000])
            start = rng.randrange(2 * SPAN_BYTES + 300_000)
            start -= start % rng.choice([1, 4096])
            data = rng.randbytes(n_bytes) if rng.random() < 0.9 else bytes(n_bytes)
            while not apply_write(owner, seen[writer], (start, data), is_alone=rng.random() < 0.5):
                seen[writer], n_refused = look(), n_refused + 1
            model.extend(bytes(max(start - len(model), 0)))
            model[start : start + n_bytes] = data
            if rng.random() < 0.5:
                seen[writer] = look()
            n_blocks = max(n_blocks, *map(owner.n_blocks, range(3)))
        is_right = owner.content() == model
        assert is_right, seed
        assert n_refused, "the writers never conflicted"
        assert 10 < n_blocks <= BLOCKS_MAX
        for span in range(3):
            stored_blocks = {
                key[13] for key in owner.keys if len(key) == 14 and key[:13] == span_key(NUMBER, span)
            }
            assert stored_blocks == set(blocks_in(owner.head(span).bits))
