"""Manifests and run indexes that are encoded or decoded in slices have the bytes of a single call."""

from __future__ import annotations

import random

import msgspec
import pytest

from blockstore.codec.files import long_arrays
from blockstore.codec.files.chunk_set import ChunkSet
from blockstore.codec.files.manifest_slices import decode_manifest_sliced, encode_manifest_sliced
from blockstore.codec.files.run_file import (
    MANIFEST_MAGIC,
    CheckpointManifest,
    ForeignChunk,
    IndexReader,
    StoredChunk,
    _frame,
    decode_manifest,
    encode_index,
    encode_manifest,
)
from blockstore.codec.messages import Placement
from blockstore.errors import Corrupt
from blockstore.ids import ChunkId, DiskId, SessionId
from blockstore.runtime.loop import slices
from blockstore.runtime.loop.slices import run_unsliced
from tests.support.fuzz.volume import corpus_rng, values_of
from tests.unit.formats.test_volume_files import RUN, VOLUME, the_index

N_PER_SLICE = 3


@pytest.fixture(autouse=True)
def small_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(long_arrays, "SPLIT_BYTES_MIN", 0)
    monkeypatch.setattr(long_arrays, "SPLIT_ITEMS", N_PER_SLICE)
    monkeypatch.setattr(slices, "SLICE_ITEMS", N_PER_SLICE)


def manifest(n_chunks: int) -> CheckpointManifest:
    """Build a manifest with integers of every width, and with placements and purposes of every form."""
    rng = random.Random(n_chunks)

    def number() -> int:
        return rng.choice((-1, 0, 0x9A, 0x93, 300, 70_000, 1 << 40, -200, -40_000))

    def placement() -> Placement:
        return Placement(1, 2, tuple(DiskId(number()) for _ in range(rng.choice((1, 3, 6, 10, 15, 16)))))

    ids = [ChunkId(VOLUME, number(), index) for index in range(n_chunks)]
    chunks = tuple(
        StoredChunk(
            chunk, placement(), number(), rng.choice(("data", "journal", "packed", "run", "new")),
            SessionId(number()), number(), number(), number(), number(), number(),
        )
        for chunk in ids
    )  # fmt: skip
    foreign = tuple(ForeignChunk(chunk, placement()) for chunk in ids)
    return CheckpointManifest(7, ChunkId(VOLUME, 1, 1), 9, (RUN,), (), (), chunks, 5, (), foreign)


def decode_in_slices(data: bytes) -> CheckpointManifest:
    chunks, foreign = list[list[StoredChunk]](), list[list[ForeignChunk]]()
    head = run_unsliced(decode_manifest_sliced(VOLUME, memoryview(data), chunks.append, foreign.append))
    assert max(map(len, chunks + foreign)) <= N_PER_SLICE
    return msgspec.structs.replace(
        head,
        chunks=tuple(row for rows in chunks for row in rows),
        foreign=tuple(row for rows in foreign for row in rows),
    )


def test_slices_equal_a_single_call() -> None:
    heads = [*map(manifest, (0, 1, 3, 15, 16, 200)), *values_of(CheckpointManifest, corpus_rng("head"), 20)]
    for head in heads:
        bare = msgspec.structs.replace(head, chunks=(), foreign=())
        data = b"".join(run_unsliced(encode_manifest_sliced(VOLUME, bare, head.chunks, head.foreign)))
        assert data == encode_manifest(VOLUME, head)
        assert encode_manifest(VOLUME, decode_in_slices(data)) == data


def test_array_of_more_than_65535_items_round_trips(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(long_arrays, "SPLIT_ITEMS", 1_000)
    monkeypatch.setattr(slices, "SLICE_ITEMS", 1_000)
    head, decoded = manifest(1), list[ForeignChunk]()
    rows = (ForeignChunk(ChunkId(VOLUME, 1, 1), Placement(1, 0, (DiskId(1),))),) * 65_536
    data = b"".join(run_unsliced(encode_manifest_sliced(VOLUME, head, head.chunks, rows)))
    assert data == encode_manifest(VOLUME, msgspec.structs.replace(head, foreign=rows))
    run_unsliced(decode_manifest_sliced(VOLUME, memoryview(data), len, decoded.extend))
    assert tuple(decoded) == rows


def test_manifest_with_fewer_or_more_fields_is_read() -> None:
    fields = msgspec.to_builtins(manifest(10))
    older = [*fields[:6], [row[:8] for row in fields[6]]]
    newer = [*fields[:6], [(*row, {"a": 1.5}) for row in fields[6]], *fields[7:], b"more"]
    for body in (older, newer):
        data = _frame(MANIFEST_MAGIC, VOLUME, 7, 0, msgspec.msgpack.encode(body))
        assert decode_in_slices(data) == decode_manifest(VOLUME, memoryview(data))


def test_damaged_manifest_is_refused_before_any_chunk_is_loaded() -> None:
    loaded = list[object]()
    for offset in range(-100, 0):  # Some of these flips leave a valid encoding.
        data = bytearray(encode_manifest(VOLUME, manifest(10)))
        data[offset] ^= 1
        with pytest.raises(Corrupt):
            run_unsliced(decode_manifest_sliced(VOLUME, memoryview(data), loaded.append, loaded.append))
    assert not loaded


def test_truncated_manifest_with_a_valid_checksum_is_refused() -> None:
    body = msgspec.msgpack.encode(manifest(4))
    for length in range(len(body)):
        with pytest.raises(Corrupt):
            decode_in_slices(_frame(MANIFEST_MAGIC, VOLUME, 7, 0, body[:length]))


def test_chunks_of_a_run_index_are_encoded_and_decoded_in_slices() -> None:
    chunks = {ChunkId(VOLUME, epoch, 100 * number) for epoch in (1, 2) for number in range(15)}
    index = msgspec.structs.replace(the_index(), chunks=ChunkSet(chunks))
    parts = list(encode_index(VOLUME, 12, index))
    reader = IndexReader(VOLUME, RUN, memoryview(b"".join(parts)))
    n_steps = sum(1 for _ in iter(reader.read_part, False))
    assert min(len(parts), n_steps) >= len(chunks) // N_PER_SLICE
    assert reader.result() == index
    assert list(reader.result().chunks) == sorted(chunks)


def test_chunk_set_behaves_like_a_set() -> None:
    rng = random.Random(1)
    ids = [ChunkId(VOLUME, epoch, number) for epoch in (1, 2) for number in (0, 1, 511, 512, 1 << 40)]
    for _ in range(100):
        first, second = (set(rng.sample(ids, rng.randrange(4))) for _ in range(2))
        chunks = ChunkSet(first)
        assert (list(chunks), len(chunks)) == (sorted(first), len(first))
        assert {chunk for chunk in ids if chunk in chunks} == first
        assert chunks.isdisjoint(second) == chunks.isdisjoint(ChunkSet(second)) == first.isdisjoint(second)
