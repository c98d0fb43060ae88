"""Changes that a mount has acknowledged but not stored yet, and their merging into batches.

This module performs no I/O; `batching.py` sends the batches. The invariants are:

- A batch is a prefix of the pending changes. It has the same effect as those changes in order, and it keeps
  every condition that they place on stored state, so it never overwrites another client's change.
- A pending key has a provisional version, which is higher than any sequence. Once the key is stored, only its
  last provisional version resolves to the real one, so a change built from an older state still fails.
- Other clients update a directory's counters concurrently, so its pending inode is an estimate. Its
  provisional version never resolves, which keeps the estimate from being stored.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from itertools import islice
from typing import NamedTuple

from msgspec.structs import replace

from blockstore.bounded_cache import BoundedDict
from blockstore.codec.messages import ABSENT, ADD, ANY, SET, KeyMutation
from blockstore.config import BATCH_BYTES_MAX, BATCH_KEYS_MAX, INLINE_BYTES_MAX
from blockstore.gateway.fuse.cache.batch_conflicts import ChangeIntent
from blockstore.gateway.fuse.cache.inodes import VersionedInode
from blockstore.ids import MiB
from blockstore.models.tree import GID, MODE, UID, WRITES, Inode, decode_inode
from blockstore.models.tree_rules import TreeTransaction
from blockstore.trees.storage import BATCH_RESERVE_BYTES

FIRST_PROVISIONAL = 1 << 62
OUTDATED = 1
"""A version that no key has, because a volume's first record changes no key."""
BATCH_CONDITIONS_MAX = 200
"""Fewer than the owner accepts, which leaves room for the mount's guards."""
PENDING_CHANGES_MAX = 1_000
PENDING_BYTES_MAX = 2 * MiB
RESOLVED_KEYS_MAX = 10 * PENDING_CHANGES_MAX
BOUNDED_FIELDS = (MODE, UID, GID, WRITES)
"""The directory fields on which a pending change can depend. None of them is a counter."""

Numbers = tuple[tuple[int, int, int], ...]


class PendingChange(NamedTuple):
    change: TreeTransaction
    version: int
    n_bytes: int
    intent: ChangeIntent | None


def is_directory_key(key: bytes) -> bool:
    """Return True if a key of a batchable change holds a directory's inode instead of an entry."""
    return key.startswith(b"i")


def is_batchable(change: TreeTransaction) -> bool:
    """Return True if the change only creates, updates or deletes small entries and updates directories."""
    return (
        not change.conditions
        and not change.orphans
        and all(len(value) <= INLINE_BYTES_MAX for value in change.values.values())
        and all(key in change.mutations and field in BOUNDED_FIELDS for key, field, _, _ in change.bounds)
        and all(map(_is_batchable_mutation, change.mutations.values()))
    )


def _is_batchable_mutation(mutation: KeyMutation) -> bool:
    if mutation.at or mutation.source not in (b"", mutation.key):
        return False
    if mutation.key.startswith(b"e"):
        is_known = mutation.meta is not None or not mutation.source
        return mutation.expected != ANY and not mutation.numbers and is_known
    if not is_directory_key(mutation.key):
        return False
    if mutation.source:
        return mutation.meta is None and mutation.expected == ANY
    return mutation.meta is not None and mutation.expected == ABSENT and not mutation.numbers


class PendingChanges:
    def __init__(self) -> None:
        self.inodes: dict[bytes, VersionedInode | None] = {}
        """The state of every key that has a pending change, with None for a deleted key."""
        self.n_added = 0
        self._queue: deque[PendingChange] = deque()
        self._last_versions: dict[bytes, int] = {}  # of the keys in `inodes`
        self._resolved: BoundedDict[bytes, tuple[int, int]] = BoundedDict(RESOLVED_KEYS_MAX)
        self._n_bytes = 0

    def __len__(self) -> int:
        return len(self._queue)

    @property
    def n_bytes(self) -> int:
        """The size of the pending keys, inodes and values."""
        return self._n_bytes

    @property
    def is_full(self) -> bool:
        """True if a batch must be stored before another change is added."""
        return len(self._queue) >= PENDING_CHANGES_MAX or self._n_bytes >= PENDING_BYTES_MAX

    @property
    def n_finished(self) -> int:
        """The number of changes that have been stored or discarded."""
        return self.n_added - len(self._queue)

    @property
    def first_intent(self) -> ChangeIntent | None:
        """The intent of the oldest change, if it is an unlink or an attribute change."""
        return self._queue[0].intent

    def add(
        self,
        change: TreeTransaction,
        cached: Mapping[bytes, VersionedInode | None],
        intent: ChangeIntent | None = None,
    ) -> int:
        """Queue a batchable change and return its provisional version.

        `cached` holds the stored state of the change's keys as far as it is known. Return 0 and queue nothing
        if the change does not apply to the known state.
        """
        self.resolve_versions(change)
        before = {key: self.inodes[key] if key in self.inodes else cached[key] for key in change.mutations}
        if not _applies_to(change, before):
            return 0
        self.n_added += 1
        version, n_bytes = FIRST_PROVISIONAL + self.n_added, sum(map(len, change.values.values()))
        for key, mutation in change.mutations.items():
            self.inodes[key] = apply_mutation(mutation, before[key], version)
            self._last_versions[key] = version
            n_bytes += len(key) + len(mutation.meta or b"")
        self._queue.append(PendingChange(change, version, n_bytes, intent))
        self._n_bytes += n_bytes
        return version

    def is_deleted(self, key: bytes) -> bool:
        """Return True if the last pending change of `key` deletes it."""
        return key in self.inodes and self.inodes[key] is None

    def build_batch(self, n_changes_max: int) -> tuple[TreeTransaction, int]:
        """Merge the oldest changes that fit in one request, and return the batch and their number."""
        batch, n_changes, n_bytes = TreeTransaction(), 0, 0
        bounds: dict[tuple[bytes, int, int, int], None] = {}
        for change, _, size, _ in islice(self._queue, n_changes_max):
            n_conditions = len(bounds) + len(batch.conditions) + len(change.bounds) + len(change.mutations)
            if n_changes and (
                n_bytes + size > BATCH_BYTES_MAX - BATCH_RESERVE_BYTES
                or len(batch.mutations) + len(change.mutations) > BATCH_KEYS_MAX
                or n_conditions > BATCH_CONDITIONS_MAX
            ):
                break
            for bound in change.bounds:
                if not _sets_field(batch.mutations.get(bound[0]), bound[1]):  # otherwise `add` checked it
                    bounds[bound] = None
            for mutation in change.mutations.values():
                _merge(batch, mutation, change.values.get(mutation.key))
            n_changes, n_bytes = n_changes + 1, n_bytes + size
        batch.bounds = list(bounds)
        self.resolve_versions(batch)
        return batch, n_changes

    def mark_stored(self, n_changes: int, sequence: int, directories: Mapping[bytes, VersionedInode]) -> None:
        """Remove the oldest changes, which were stored with `sequence`.

        `directories` holds inodes that were fetched afterwards. They refresh the estimates.
        """
        for _ in range(n_changes):
            change, version, n_bytes, _ = self._queue.popleft()
            self._n_bytes -= n_bytes
            for key in change.mutations:
                if not is_directory_key(key):
                    self._resolved.keep(key, (version, sequence))
                if self._last_versions[key] == version:
                    del self.inodes[key], self._last_versions[key]
        estimates: dict[bytes, VersionedInode | None] = {
            key: seen for key, seen in directories.items() if key in self.inodes
        }
        for change, version, _, _ in self._queue:
            for key in change.mutations.keys() & estimates.keys():
                estimates[key] = apply_mutation(change.mutations[key], estimates[key], version)
        self.inodes.update(estimates)

    def discard(self) -> list[TreeTransaction]:
        """Remove and return all pending changes."""
        changes = [pending.change for pending in self._queue]
        self._queue.clear()
        self.inodes.clear()
        self._last_versions.clear()
        self._n_bytes = 0
        return changes

    def resolve(self, key: bytes, version: int) -> int:
        """Translate a provisional version that is no longer pending into a sequence or `OUTDATED`."""
        if not FIRST_PROVISIONAL < version <= FIRST_PROVISIONAL + self.n_finished:
            return version
        provisional, sequence = self._resolved.get(key) or (0, 0)
        return sequence if provisional == version else OUTDATED

    def resolve_versions(self, change: TreeTransaction) -> None:
        """Translate the provisional versions on which `change` depends."""
        for key, mutation in change.mutations.items():
            if mutation.expected > FIRST_PROVISIONAL:
                change.mutations[key] = replace(mutation, expected=self.resolve(key, mutation.expected))
        for key, expected in change.conditions.items():
            change.conditions[key] = self.resolve(key, expected)


def _applies_to(change: TreeTransaction, state: Mapping[bytes, VersionedInode | None]) -> bool:
    """Return True if the change's conditions hold in `state` and its inode keys hold directories."""
    for key, mutation in change.mutations.items():
        seen = state[key]
        if seen is None:
            if mutation.expected != ABSENT:
                return False
        elif mutation.expected not in (ANY, seen.sequence) or (
            is_directory_key(key) and not seen.inode.is_directory
        ):
            return False
    return all(
        (seen := state[key]) is not None and least <= seen.inode[:12][field] <= most
        for key, field, least, most in change.bounds
    )


def apply_mutation(
    mutation: KeyMutation, before: VersionedInode | None, version: int
) -> VersionedInode | None:
    """Return the state of a key after a mutation. `before` is the state of the key that it copies."""
    if mutation.meta is not None:
        return VersionedInode(decode_inode(mutation.meta, "an inode"), version)
    if not mutation.source:
        return None
    assert before is not None
    fields = list(before.inode[:12])
    for field, operation, operand in mutation.numbers:
        fields[field] = operand if operation == SET else fields[field] + operand
    return VersionedInode(Inode._make((*fields, *before.inode[12:])), version)


def _sets_field(mutation: KeyMutation | None, field: int) -> bool:
    """Return True if the field's value after `mutation` does not depend on stored state."""
    return mutation is not None and (
        mutation.meta is not None or any(number[0] == field for number in mutation.numbers)
    )


def _merge(batch: TreeTransaction, mutation: KeyMutation, value: bytes | None) -> None:
    """Add a mutation to the batch. The first mutation of a key determines the version that is expected."""
    key = mutation.key
    former = batch.mutations.get(key)
    if former is None:
        batch.mutations[key] = mutation
    elif mutation.source and mutation.meta is None:
        batch.mutations[key] = replace(former, numbers=_combine(former.numbers + mutation.numbers))
    elif mutation.source:
        batch.mutations[key] = replace(former, meta=mutation.meta)
    else:
        batch.values.pop(key, None)
        if mutation.meta is None and former.expected == ABSENT:  # the owner cannot delete a missing key
            del batch.mutations[key]
            batch.conditions[key] = ABSENT
        else:
            batch.mutations[key] = replace(mutation, expected=former.expected)
    if value:
        batch.values[key] = value


def _combine(numbers: Iterable[tuple[int, int, int]]) -> Numbers:
    """Reduce a series of SET and ADD operations to one per field."""
    combined: dict[int, tuple[int, int, int]] = {}
    for field, operation, operand in numbers:
        former = combined.get(field)
        if former is not None and operation == ADD:
            combined[field] = (field, former[1], former[2] + operand)
        else:
            combined[field] = (field, operation, operand)
    return tuple(combined.values())
