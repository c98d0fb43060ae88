"""Fuzz targets for the files on a node's disk."""

from __future__ import annotations

import struct
from array import array

from blockstore.codec.checksum import crc32c
from blockstore.codec.files import (
    fence_file,
    fragment_file,
    generation_file,
    superblock,
    sync_cache,
    takeover_file,
)
from blockstore.ids import ChunkId, DiskId, MiB, VolumeId
from blockstore.node.disk.recovery import recover_state, scan_log
from blockstore.node.scrub import ScrubRound, decode_round, encode_round
from tests.support.fuzz.decoder import FuzzTarget, u32

CHUNK = ChunkId(VolumeId(7), 8, 9)
DISK = DiskId(4)


def _superblock() -> FuzzTarget:
    def reseal(data: bytearray) -> None:
        data[508:] = b""
        data.extend(bytes(508 - len(data)))
        data += u32(crc32c(bytes(data)))

    corpus = [
        superblock.encode_superblock(superblock.Superblock(DISK, cluster))
        for cluster in ("c1", "größer" * 30, "x" * 255)
    ]
    return FuzzTarget(lambda data: superblock.decode_superblock(data, "here"), corpus, reseal)


_HEADER_USED = 128


def _fragment_header() -> FuzzTarget:
    """Return the target for fragment headers. An input holds the used bytes of both copies."""

    def decode(data: bytes) -> object:
        first, second = data[:_HEADER_USED], data[_HEADER_USED : 2 * _HEADER_USED]
        return fragment_file.decode_header(first.ljust(fragment_file.BLOCK_BYTES, b"\0") + second, DISK, 5)

    def reseal(data: bytearray) -> None:
        for at in range(0, len(data) - _HEADER_USED + 1, _HEADER_USED):
            data[at + 124 : at + 128] = u32(crc32c(bytes(data[at : at + 124])))

    headers = [
        fragment_file.FragmentHeader(fragment_file.SlotState.FREE, 1, DISK, 5, 0, MiB),
        fragment_file.FragmentHeader(
            fragment_file.SlotState.OPEN, 2, DISK, 5, 1, MiB, CHUNK, 1, 4, 2, False, MiB
        ),
        fragment_file.FragmentHeader(
            fragment_file.SlotState.SEALED, 3, DISK, 5, 1, MiB, CHUNK, 0, 1, 2, True, MiB, 4_000, 3
        ),
    ]
    corpus = [fragment_file.encode_header(header)[:_HEADER_USED] * 2 for header in headers]
    return FuzzTarget(decode, corpus, reseal)


def _fragment_log() -> FuzzTarget:
    """Return the target that scans log records as those of an open or a sealed fragment."""
    open_ = fragment_file.FragmentHeader(
        fragment_file.SlotState.OPEN, 2, DISK, 5, 6, MiB, CHUNK, 1, 4, 2, False, MiB
    )
    sealed = fragment_file.FragmentHeader(
        fragment_file.SlotState.SEALED, 3, DISK, 5, 6, MiB, CHUNK, 1, 4, 2, False, MiB, 17_000, 4
    )
    log_seed = fragment_file.record_seed(CHUNK, 5, 6)
    seed = fragment_file.piece_seed(CHUNK, 1)
    log = bytearray()
    ends, crcs = array("I"), array("I")
    at = 0
    for length in (5, 1_000, 16_384, 100):
        content = memoryview(bytes(length))
        log += fragment_file.encode_append(
            seed, log_seed, 6, len(log) // 32, max(0, at - 5), at, content, ends, crcs
        )
        at += length

    def decode(data: bytes) -> object:
        log = data + bytes(-len(data) % fragment_file.RECORD_BYTES)
        if len(data) & 1:
            scan = scan_log(sealed, log)
        else:
            scan = scan_log(open_, log)
            start, end = scan.tail
            recover_state(open_, scan, memoryview(bytes(end - start)))
        return scan if scan.n_seen else None

    def reseal(data: bytearray) -> None:
        for at in range(0, len(data) - 31, 32):
            data[at + 28 : at + 32] = u32(crc32c(bytes(data[at : at + 28]), log_seed))

    return FuzzTarget(decode, [bytes(log), bytes(log[:64])], reseal)


def _fences() -> FuzzTarget:
    """Return the target for the fence file. An input holds the header's used bytes, then records."""
    facts = [
        fence_file.FenceRecord(fence_file.FenceKind.FENCE, VolumeId(1), 2),
        fence_file.FenceRecord(fence_file.FenceKind.TOMBSTONE, VolumeId(3), 4, 5),
        fence_file.FenceRecord(fence_file.FenceKind.FLOOR, VolumeId(6), 7, 8),
    ]
    identity = struct.Struct("<QQ")
    header = fence_file.encode_header(DISK, 2)[:_HEADER_USED]

    def decode(data: bytes) -> object:
        content = data[:_HEADER_USED].ljust(fence_file.HEADER_BYTES, b"\0") + data[_HEADER_USED:]
        decoded = fence_file.decode_fence_file(content + bytes(-len(content) % 4096), DISK)
        return decoded if decoded is not None and decoded.facts else None

    def reseal(data: bytearray) -> None:
        if len(data) >= _HEADER_USED:
            data[124:128] = u32(crc32c(bytes(data[:124])))
            seed = crc32c(identity.pack(DISK, int.from_bytes(data[16:24], "little")))
            for at in range(_HEADER_USED, len(data) - 63, 64):
                data[at + 60 : at + 64] = u32(crc32c(bytes(data[at : at + 60]), seed))

    return FuzzTarget(
        decode, [header + fence_file.encode_records(DISK, 2, 0, n, facts[:n]) for n in (1, 3)], reseal
    )


def _scrub() -> FuzzTarget:
    rounds = [ScrubRound(1.5e9), ScrubRound(1.5e9, CHUNK, 1 << 40, 1.4e9)]
    return FuzzTarget(
        lambda data: decode_round(data, 1.5e9), [encode_round(scrub_round) for scrub_round in rounds]
    )


def _sync_cache() -> FuzzTarget:
    def reseal(data: bytearray) -> None:
        data[12:16] = u32(crc32c(bytes(data[16:])))

    return FuzzTarget(sync_cache.decode_sync_cache, [sync_cache.encode_sync_cache([(1, 2, 3, 4)])], reseal)


def _age() -> FuzzTarget:
    def reseal(data: bytearray) -> None:
        if len(data) == generation_file.SIZE:
            data[32:] = u32(crc32c(bytes(data[:32])))

    ages = [generation_file.DirectoryGeneration(7), generation_file.DirectoryGeneration(8, is_copy=True)]
    return FuzzTarget(
        lambda data: generation_file.decode_generation(data, DISK, "here"),
        [generation_file.encode_generation(DISK, age) for age in ages],
        reseal,
    )


def _takeover_log() -> FuzzTarget:
    def reseal(data: bytearray) -> None:
        at = len(takeover_file.HEADER)
        while at + 8 <= len(data):
            end = at + 8 + int.from_bytes(data[at : at + 4], "little")
            data[at + 4 : at + 8] = u32(crc32c(bytes(data[at + 8 : end])))
            at = end

    records = [
        takeover_file.ConnectionRecord((), 7, "c1", 3, 0, False, False, 9, 1),
        takeover_file.RequestRecord((4,), 9, 1, 0, 0, 70, b"name\0"),
        takeover_file.FileLocksRecord((5, 6), ((b"lock", 0, 10, True),), None, 70, (8,)),
        takeover_file.DirtyRecord((5,), 5, b"home", is_deferred=True),
        takeover_file.Removal((4,), "request"),
    ]
    corpus = [takeover_file.HEADER + b"".join(map(takeover_file.encode_record, records[:n])) for n in (1, 5)]
    return FuzzTarget(takeover_file.decode_takeover_log, corpus, reseal)


DISK_FILES = {
    "takeover-log": _takeover_log(),
    "age": _age(),
    "sync-cache": _sync_cache(),
    "scrub": _scrub(),
    "superblock": _superblock(),
    "fragment-header": _fragment_header(),
    "fragment-log": _fragment_log(),
    "fences": _fences(),
}
