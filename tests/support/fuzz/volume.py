"""Fuzz targets for a volume's journal and checkpoints, and for control plane state."""

from __future__ import annotations

import struct
from array import array
from contextlib import suppress
from typing import Any
from unittest.mock import patch

import msgspec

from blockstore.client.reads.snapshot_index import SnapshotIndex, SnapshotIndexBuilder
from blockstore.codec import feed, messages, undo
from blockstore.codec.checksum import crc32c
from blockstore.codec.files import control_record, journal_record, long_arrays, recovery_report, run_file
from blockstore.codec.files.chunk_set import ChunkSet
from blockstore.codec.files.manifest_slices import decode_manifest_sliced
from blockstore.ids import ChunkId, DiskId, VolumeId
from blockstore.models.tree import INODE_NUMBERS_BYTES, decode_numbers
from blockstore.runtime.loop.slices import run_unsliced
from blockstore.volume.lsm.block_cache import BlockCache
from blockstore.volume.lsm.sorted_run import BlocksMissing, SortedRun
from tests.support.fuzz.decoder import FuzzTarget, corpus_rng, u32
from tests.support.fuzz.values import values_of

CHUNK = ChunkId(VolumeId(7), 8, 9)

_POSITION_CRC = crc32c(struct.pack("<QQQQ", *CHUNK, 128))


def _journal() -> FuzzTarget:
    rng = corpus_rng("journal")
    records = values_of(journal_record.JournalRecord, rng, 4)
    corpus = list[bytes]()
    for at in range(0, len(records), 2):
        values = [
            bytes(min(record.size, 40)) if getattr(record, "inline", False) else None
            for record in records[at : at + 2]
        ]
        batch = journal_record.build_batch(9, list(zip(records[at : at + 2], values, strict=True)))
        corpus.append(journal_record.encode_header(batch, CHUNK, 128, 17) + batch.body)

    def decode(data: bytes) -> object:
        view = memoryview(data)
        header = journal_record.decode_header(view, CHUNK, 128)
        block = view[journal_record.HEADER_BYTES :][: header.n_block]
        if len(block) < header.n_block:
            return None  # the product would read more of the chunk
        return journal_record.value_offsets(header, journal_record.decode_records(header, block, "here"))

    def reseal(data: bytearray) -> None:
        if len(data) >= 64:
            data[60:64] = u32(crc32c(bytes(data[64 : 64 + int.from_bytes(data[36:40], "little")])))
            data[56:60] = u32(crc32c(bytes(data[:56]), _POSITION_CRC))

    return FuzzTarget(decode, corpus, reseal)


def _reseal_blocks(data: bytearray) -> None:
    """Recompute the checksums of run or checkpoint frames, and clamp a length that exceeds the input."""
    at = 0
    while at + 40 <= len(data):
        length = int.from_bytes(data[at + 28 : at + 32], "little")
        if at + 40 + length > len(data):
            length = len(data) - at - 40
            data[at + 28 : at + 32] = u32(length)
        data[at + 36 : at + 40] = u32(crc32c(bytes(data[at + 40 : at + 40 + length])))
        data[at + 32 : at + 36] = u32(crc32c(bytes(data[at : at + 32])))
        at += 40 + length


def _run() -> FuzzTarget:
    rng = corpus_rng("run")
    versions = [run_file.encode_version(stored) for stored in values_of(run_file.StoredVersion, rng, 8)]
    entries: list[run_file.RunEntry] = [
        (b"key-%d" % n, version if n % 3 else None, (versions[0],) if n % 2 else ())
        for n, version in enumerate(versions)
    ]
    corpus = [
        run_file.encode_block(CHUNK.volume, 5, 0, block_entries)
        for block_entries in (entries[:3], entries[3:])
    ]

    def decode(data: bytes) -> object:
        body = run_file.block_body(CHUNK.volume, 5, 0, memoryview(data))
        run_file.find_entry(body, b"key-1")
        return run_file.decode_entries(body) or None

    return FuzzTarget(decode, corpus, _reseal_blocks)


def _index() -> FuzzTarget:
    """Return the target for run indexes. The corpus has runs of equal size with two and three blocks."""
    run = run_file.RunInfo((), {}, 400, 5, 9, 300)
    corpus = list[bytes]()
    for ends in ((100, 300), (50, 200, 300)):
        n = len(ends)
        newest = array("Q", [7, run_file.PURGED_SEQUENCE, 1 << 40][:n])
        index = run_file.RunIndex(
            [b"key-%d" % number for number in range(n)],
            run_file.pack_u64(array("Q", ends)),
            run_file.pack_u64(newest),
            bytes([0, 1, 0][:n]),
            bytes(8 * n),
            ChunkSet([CHUNK]),
        )
        corpus.append(b"".join(run_file.encode_index(CHUNK.volume, 5, index)))

    def decode(data: bytes) -> object:
        index = run_file.decode_index(CHUNK.volume, run, memoryview(data))
        read = SortedRun(CHUNK.volume, run, index, BlockCache())
        with suppress(BlocksMissing):
            read.find(b"key-1")
        return [read.span(block, block + 1) for block in range(read.n_blocks)] or None

    return FuzzTarget(decode, corpus, _reseal_blocks)


def _version() -> FuzzTarget:
    versions = values_of(run_file.StoredVersion, corpus_rng("version"), 8)
    return FuzzTarget(run_file.decode_version, [run_file.encode_version(version) for version in versions])


def _head() -> FuzzTarget:
    heads = values_of(run_file.CheckpointManifest, corpus_rng("head"), 8)
    return FuzzTarget(
        lambda data: run_file.decode_manifest(CHUNK.volume, memoryview(data)),
        [run_file.encode_manifest(CHUNK.volume, head) for head in heads],
        _reseal_blocks,
    )


def _sliced_head() -> FuzzTarget:
    """Return the target for the sliced manifest decoder, which is made to split even small manifests."""

    def decode(data: bytes) -> object:
        with patch.multiple(long_arrays, SPLIT_BYTES_MIN=0, SPLIT_ITEMS=2):
            return run_unsliced(decode_manifest_sliced(CHUNK.volume, memoryview(data), len, len))

    return FuzzTarget(decode, _head().corpus, _reseal_blocks)


def _root() -> FuzzTarget:
    roots = values_of(run_file.CheckpointRoot, corpus_rng("root"), 8)
    corpus = [
        bytes([0x98, run_file.VERSION])
        + run_file.encode_root(root)[_version_end(run_file.encode_root(root)) :]
        for root in roots
    ]
    return FuzzTarget(run_file.decode_root, corpus)


def _version_end(content: bytes) -> int:
    """Return the offset after the array header and the version integer."""
    return 2 + {0xCC: 1, 0xCD: 2, 0xCE: 4, 0xCF: 8}.get(content[1], 0)


def _control_record() -> FuzzTarget:
    any_record: Any = control_record._Record
    corpus = [
        control_record.encode_record(record)
        for record in values_of(control_record.ControlRecord, corpus_rng("control"), 3)
    ]
    return FuzzTarget(lambda data: control_record.decode_record(data, any_record, "key"), corpus)


def _control_command() -> FuzzTarget:
    commands = values_of(control_record.Transaction, corpus_rng("command"), 8)
    return FuzzTarget(
        control_record.decode_command, [control_record.encode_command(command) for command in commands]
    )


def _control_snapshot() -> FuzzTarget:
    contents = values_of(control_record.SnapshotContent, corpus_rng("snapshot"), 8)

    def reseal(data: bytearray) -> None:
        if len(data) >= 24:
            data[12:24] = struct.pack("<IQ", crc32c(bytes(data[24:])), len(data) - 24)

    corpus = [control_record.encode_snapshot(content) for content in contents]
    return FuzzTarget(control_record.decode_snapshot, corpus, reseal)


def _findings() -> FuzzTarget:
    nodes = values_of(recovery_report.NodeRecoveryReport, corpus_rng("findings"), 8)

    def reseal(data: bytearray) -> None:
        if len(data) >= 24:
            data[12:24] = struct.pack("<IQ", crc32c(bytes(data[24:])), len(data) - 24)

    corpus = [recovery_report.encode_recovery_report(node) for node in nodes]
    return FuzzTarget(lambda data: recovery_report.decode_recovery_report(data, "here"), corpus, reseal)


def _map_file() -> FuzzTarget:
    rng = corpus_rng("map-file")
    corpus = list[bytes]()
    for n_keys in (1, 4):
        builder = SnapshotIndexBuilder("cluster", CHUNK.volume, 5, b"k", None)
        version = msgspec.structs.replace(values_of(messages.Entry, rng, 1)[0], meta=b"m")
        entries = tuple(msgspec.structs.replace(version, key=b"key-%03d" % n) for n in range(n_keys))
        builder.add(messages.KeyPage(entries, False, 5, b"", {CHUNK: messages.Placement(1, 0, (DiskId(1),))}))
        corpus.append(bytes(builder.finish().image))

    def decode(data: bytes) -> object:
        snapshot_map = SnapshotIndex(data)
        matches = snapshot_map.find_many([b"key-001"])
        return [matches, snapshot_map.page(messages.ListKeys(snapshot_map.tail.prefix))]

    def reseal(data: bytearray) -> None:
        if len(data) >= 16:
            length = min(struct.unpack_from("<I", data, len(data) - 8)[0], len(data) - 16)
            data[-4:] = struct.pack("<I", crc32c(bytes(data[len(data) - 16 - length : -4])))

    return FuzzTarget(decode, corpus, reseal)


def _encoded(decode, kind):
    return FuzzTarget(decode, [feed.encode_feed(each) for each in values_of(kind, corpus_rng("feed"), 4)])


VOLUME = {
    "journal": _journal(),
    "run": _run(),
    "run-index": _index(),
    "version": _version(),
    "head": _head(),
    "sliced-head": _sliced_head(),
    "root": _root(),
    "map-file": _map_file(),
    "control-record": _control_record(),
    "control-command": _control_command(),
    "control-snapshot": _control_snapshot(),
    "findings": _findings(),
    "feed-entry": _encoded(feed.decode_feed_entry, feed.FeedEntry),
    "feed-tree-entry": _encoded(feed.decode_tree_entry, feed.TreeEntry),
    "feed-inode": FuzzTarget(decode_numbers, [bytes(range(INODE_NUMBERS_BYTES))]),
    "undo-header": _encoded(undo.decode_command_header, undo.CommandHeader),
    "undo-entry": _encoded(undo.decode_undo_entry, undo.UndoEntry),
    "feeds": _encoded(feed.decode_stored_feeds, feed.StoredFeeds),
}
