"""Fuzz targets for decrypted backup data. A writer who holds the key can still write malformed data."""

from __future__ import annotations

from collections.abc import Callable

from blockstore.codec.files.backup_file import (
    ArchivedSnapshot,
    ArchiveManifest,
    CompanionMeta,
    ListingBlock,
    ListingDirectory,
    ListingEntry,
    ListingRef,
    LockRecord,
    PackRange,
    PackRef,
    PredecessorCluster,
    PruneMark,
    SavedCredential,
    SuccessorCluster,
    VersionRecord,
    VersionSet,
    decode_archive_manifest,
    decode_companion_meta,
    decode_digests,
    decode_directory,
    decode_end,
    decode_items,
    decode_lock_record,
    decode_mark,
    decode_set,
    decode_successor,
    decode_version,
    encode,
)
from blockstore.codec.files.backup_fingerprints import FingerprintTable, decode_fingerprints
from blockstore.schedules.retention import parse_rules
from tests.support.fuzz.decoder import FuzzTarget

DIGEST, SEED = bytes(range(32)), bytes(32)
PREDECESSORS = (PredecessorCluster("lost", 7, 1.6e9), PredecessorCluster("", 0, float("inf")))
SET = VersionSet(
    1.7e9, ("versions/a/b",), (SavedCredential("anna", "admin", "ab" * 32),), follows=PREDECESSORS
)
PACK = PackRef(DIGEST, SEED, 33_000_000)
ITEMS = [
    ListingEntry(
        b"2026/a",
        b"meta",
        300_000,
        7,
        (PackRange(0, 44, 90_000, 0, 262_144), PackRange(0, 90_044, 9_000, 0, 37_856)),
    ),
    ListingEntry(b"gone"),
]
LISTING = ListingRef(DIGEST, 9_000, 2)
VERSION = VersionRecord(
    "photos", "bucket", "ec(4,2)", "cluster", 3, "snapshot", 900, 1.7e9, (LISTING,), 1, 300_000, b"x", "base",
    "0.2.0", 8, ("20270101T000000Z-7",), PREDECESSORS,
)  # fmt: skip


def _with_label(decode: Callable[[bytes, str], object]) -> Callable[[bytes], object]:
    return lambda data: decode(data, "It")


def _directory(data: bytes) -> object:
    decode_end(data[-8:].rjust(8, b"\0"))
    return decode_directory(data, "It")


def _rules(data: bytes) -> object:
    return parse_rules([data.decode(errors="replace")])


BACKUP = {
    "backup-items": FuzzTarget(_with_label(decode_items), [encode(ITEMS)]),
    "backup-directory": FuzzTarget(
        _directory, [encode(ListingDirectory((PACK,), (ListingBlock(b"2026/a", 44, 700),), 2))]
    ),
    "backup-version": FuzzTarget(_with_label(decode_version), [encode(VERSION)]),
    "backup-mark": FuzzTarget(_with_label(decode_mark), [encode(PruneMark(("versions/a/b",), ("packs/c",)))]),
    "backup-set": FuzzTarget(_with_label(decode_set), [encode(SET)]),
    "backup-heir": FuzzTarget(
        _with_label(decode_successor), [encode(SuccessorCluster({"photos": PREDECESSORS}))]
    ),
    "backup-archive": FuzzTarget(
        _with_label(decode_archive_manifest),
        [
            encode(
                ArchiveManifest(
                    "a",
                    "bucket",
                    "b",
                    "replicated(3)",
                    0,
                    1.0,
                    5,
                    "versions/a/b",
                    (ArchivedSnapshot("v1", 1.0, "versions/a/c"),),
                    (),
                    {},
                    None,
                    False,
                )
            )
        ],
    ),
    "backup-companion": FuzzTarget(decode_companion_meta, [encode(CompanionMeta(b"meta", bytes(28), 7))]),
    "backup-locks": FuzzTarget(
        _with_label(decode_lock_record),
        [encode(LockRecord("COMPLIANCE", {DIGEST[:12]: 9}, "COMPLIANCE", 30))],
    ),
    "backup-prints": FuzzTarget(_with_label(decode_fingerprints), [encode(FingerprintTable((PACK,), SEED))]),
    "backup-packs": FuzzTarget(_with_label(decode_digests), [encode([DIGEST, SEED])]),
    "backup-rules": FuzzTarget(
        _rules, [b"hourly=24 daily=14, last=3"], tokens=(b"hourly", b"=", b"weekly=8", b",")
    ),
}
