"""The undo log of expiry passes (docs/formats/bucket.md). The module performs no I/O.

A pass takes a snapshot before its first delete. Each batch of deletes also writes hidden keys that name the
deleted objects, so the log is exact after any crash. The names are metadata and use none of the quota.
"""

from __future__ import annotations

import hashlib
import re
import time
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import msgspec

from blockstore.codec.decode_errors import MALFORMED
from blockstore.codec.messages import HIDDEN, UNDO_LOG, Entry
from blockstore.config import BATCH_KEYS_MAX
from blockstore.errors import Corrupt, UnknownFormat
from blockstore.expiry.rules import Expiry
from blockstore.ids import KiB

FENCE_KEY: Final = HIDDEN + b"d"
"""Every batch of a pass requires this key to be unchanged. Deleting it stops all running passes."""
SEPARATOR: Final = b"/"
UNDO_VERSION: Final = 1
UNDO_SECONDS: Final = 86_400.0

RECORD_NAME_BYTES_MAX: Final = 12 * KiB
"""With the digests of 100 rules, a record stays below the 16 KiB that a key's metadata can have."""
BATCH_NAME_BYTES_MAX: Final = 128 * KiB
BATCH_RECORDS_MAX: Final = 16
_NAME_OVERHEAD_BYTES: Final = 3

_SNAPSHOT_NAME = re.compile(r"expiry-[0-9]{8}-[0-9]{6}-[0-9a-f]{8}")

RuleDigests = tuple[tuple[bytes, bytes], ...]
"""The `id_digest` and `effect_digest` of each rule under which an object was due."""
DueGroup = tuple[RuleDigests, Sequence[Entry]]
"""The objects of one undo record."""


class UndoRecord(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Objects that one batch deleted under the same rules. `deleted` is a Unix time."""

    deleted: float
    rules: RuleDigests
    keys: tuple[bytes, ...]


def id_digest(rule_id: str) -> bytes:
    """Return a short digest of a rule's ID."""
    return hashlib.blake2s(rule_id.encode(errors="replace"), digest_size=8).digest()


def effect_digest(rule: Expiry) -> bytes:
    """Return a short digest of the fields that decide which objects a rule deletes."""
    effect = rule.prefix, rule.days, rule.date, rule.larger_than, rule.smaller_than, sorted(rule.tags.items())
    return hashlib.blake2s(msgspec.msgpack.encode(effect), digest_size=8).digest()


def undo_snapshot_name(now: float, random_id: int) -> str:
    """Return the name of a pass's snapshot. `random_id` has 32 bits."""
    return f"expiry-{time.strftime('%Y%m%d-%H%M%S', time.gmtime(now))}-{random_id:08x}"


def is_undo_snapshot(name: str) -> bool:
    """Return True for the name of a snapshot that a pass took."""
    return _SNAPSHOT_NAME.fullmatch(name) is not None


def log_prefix(snapshot_sequence: int) -> bytes:
    """Return the key prefix of the undo records of the pass that took this snapshot."""
    return UNDO_LOG + b"%016x" % snapshot_sequence + SEPARATOR


def record_key(snapshot_sequence: int, number: int) -> bytes:
    """Return the key of an undo record."""
    return log_prefix(snapshot_sequence) + b"%016x" % number


def pin_prefix(snapshot_sequence: int) -> bytes:
    """Return the key prefix of the empty undo records with which running undos keep this snapshot."""
    return log_prefix(snapshot_sequence) + b"pin"


def plan_batches(groups: Iterable[DueGroup]) -> Iterator[list[DueGroup]]:
    """Split due objects into records, and yield lists of records that fit in one atomic batch."""
    batch: list[DueGroup] = []
    n_keys = n_bytes = 0
    for rules, entries in groups:
        for piece, piece_bytes in _split(entries):
            n_keys, n_bytes = n_keys + len(piece) + 1, n_bytes + piece_bytes
            if n_keys > BATCH_KEYS_MAX or n_bytes > BATCH_NAME_BYTES_MAX or len(batch) == BATCH_RECORDS_MAX:
                yield batch
                batch, n_keys, n_bytes = [], len(piece) + 1, piece_bytes
            batch.append((rules, piece))
    if batch:
        yield batch


def _split(entries: Sequence[Entry]) -> Iterator[tuple[Sequence[Entry], int]]:
    """Yield slices that each fit in one record, with the size of their names."""
    start = n_bytes = 0
    for index, entry in enumerate(entries):
        length = len(entry.key) + _NAME_OVERHEAD_BYTES
        if index - start == BATCH_KEYS_MAX - 1 or n_bytes + length > RECORD_NAME_BYTES_MAX:
            yield entries[start:index], n_bytes
            start, n_bytes = index, 0
        n_bytes += length
    if entries:
        yield entries[start:], n_bytes


def encode_undo_record(record: UndoRecord) -> bytes:
    """Return the metadata of an undo record's key."""
    return msgspec.msgpack.encode((UNDO_VERSION, record))


def decode_undo_record(meta: bytes) -> UndoRecord:
    """Return the undo record in a key's metadata."""
    try:
        version, body = msgspec.msgpack.decode(meta, type=tuple[int, msgspec.Raw])
        if version != UNDO_VERSION:
            raise UnknownFormat("An expiry undo record", version, UNDO_VERSION)
        return msgspec.msgpack.decode(body, type=UndoRecord)
    except MALFORMED as error:
        raise Corrupt("An expiry undo record", str(error)) from None
