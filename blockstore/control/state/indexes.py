"""In-memory indexes of decoded control plane records, which `views.py` updates one key at a time.

A commit therefore costs time in proportion to the keys that it changes, not to the number of volumes. Every
listing is in key order, and is the same tuple object for as long as its contents are unchanged.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter

from blockstore.codec.files.control_record import CloneRecord, VolumeRecord
from blockstore.ids import NodeId, VolumeId


class RecordIndex[R]:
    """The records of one folder, in key order."""

    def __init__(self) -> None:
        self.revision = -1
        """The folder's revision that the index reflects, or -1 before it is filled."""
        self._keys: list[str] = []
        self._records: list[R] = []
        self._listing: tuple[R, ...] | None = ()

    def __len__(self) -> int:
        return len(self._keys)

    def keys(self) -> tuple[str, ...]:
        """Return all keys in order."""
        return tuple(self._keys)

    def records(self) -> tuple[R, ...]:
        """Return all records in key order."""
        if self._listing is None:
            self._listing = tuple(self._records)
        return self._listing

    def update(self, key: str, record: R | None) -> R | None:
        """Store the record, or remove the key if it is None. Return the previous record, if any."""
        position = bisect_left(self._keys, key)
        exists = position < len(self._keys) and self._keys[position] == key
        previous = self._records[position] if exists else None
        if record is previous:
            return previous
        self._listing = None
        if record is None:
            del self._keys[position], self._records[position]
        elif exists:
            self._records[position] = record
        else:
            self._keys.insert(position, key)
            self._records.insert(position, record)
        return previous


class CloneIndex(RecordIndex[CloneRecord]):
    """The clone records, also grouped by their bases."""

    def __init__(self) -> None:
        super().__init__()
        self.by_base: dict[VolumeId, dict[VolumeId, int]] = {}
        """The clones of each base with their anchors. Callers must not modify or keep the mappings."""
        self._bases: frozenset[VolumeId] | None = None

    def bases(self) -> frozenset[VolumeId]:
        if self._bases is None:
            self._bases = frozenset(self.by_base)
        return self._bases

    def update(self, key: str, record: CloneRecord | None) -> CloneRecord | None:
        previous = super().update(key, record)
        if previous is not None:
            for base in previous.bases:
                del self.by_base[base.volume][previous.volume]
                if not self.by_base[base.volume]:
                    del self.by_base[base.volume]
                    self._bases = None
        if record is not None:
            for base in record.bases:
                if base.volume not in self.by_base:
                    self.by_base[base.volume], self._bases = {}, None
                self.by_base[base.volume][record.volume] = base.anchor
        return previous


class VolumeIndex(RecordIndex[VolumeRecord]):
    """The volume records, also grouped by owner and counted by storage policy."""

    def __init__(self) -> None:
        super().__init__()
        self._by_owner: dict[NodeId, RecordIndex[VolumeRecord]] = {}
        self._policies: Counter[str] = Counter()
        self._ids: frozenset[VolumeId] | None = None
        self.internal_names: set[str] = set()
        """The names of deleted parents and of volumes that a recall is filling."""

    def update(self, key: str, record: VolumeRecord | None) -> VolumeRecord | None:
        """Store the record, or remove the key if it is None. Return the previous record, if any."""
        previous = super().update(key, record)
        if previous is record:
            return previous
        if previous is not None:
            self._policies[previous.policy] -= 1
            self.internal_names.discard(previous.name)
            if record is None or record.owner != previous.owner:
                self._by_owner[previous.owner].update(key, None)
        if record is not None:
            self._policies[record.policy] += 1
            if "#" in record.name:
                self.internal_names.add(record.name)
            if record.owner not in self._by_owner:
                self._by_owner[record.owner] = RecordIndex()
            self._by_owner[record.owner].update(key, record)
        if (previous is None) != (record is None):
            self._ids = None
        return previous

    def owned_by(self, owner: NodeId) -> tuple[VolumeRecord, ...]:
        """Return the records of the volumes that a node owns."""
        owned = self._by_owner.get(owner)
        return () if owned is None else owned.records()

    def owner_counts(self) -> Counter[NodeId]:
        """Return the number of volumes of each owner that has any. Node 0 stands for no owner."""
        return Counter({owner: len(owned) for owner, owned in sorted(self._by_owner.items()) if owned})

    def policies(self) -> tuple[str, ...]:
        """Return the sorted texts of the storage policies that some volume uses."""
        return tuple(sorted(text for text, n_volumes in self._policies.items() if n_volumes))

    def ids(self) -> frozenset[VolumeId]:
        """Return the IDs of all volumes."""
        if self._ids is None:
            self._ids = frozenset([record.volume for record in self._records])
        return self._ids
