"""Golden bytes of every version of the journal, runs, indexes, heads and roots."""

from __future__ import annotations

import re
from array import array
from typing import Any

import msgspec
import pytest

from blockstore.codec.checksum import crc32c
from blockstore.codec.files import journal_record, run_file
from blockstore.codec.files.chunk_set import ChunkSet
from blockstore.codec.files.journal_record import (
    BatchRecord,
    DeleteRecord,
    JoinRecord,
    PutRecord,
    RestoreRecord,
    build_batch,
    decode_header,
    decode_records,
    encode_header,
    value_offsets,
)
from blockstore.codec.files.run_file import (
    PURGED_SEQUENCE,
    VERSION,
    Anchor,
    CheckpointManifest,
    CheckpointRoot,
    ForeignChunk,
    RunEntry,
    RunIndex,
    RunInfo,
    StoredChunk,
    StoredVersion,
    block_body,
    decode_entries,
    decode_index,
    decode_manifest,
    decode_root,
    decode_version,
    encode_block,
    encode_index,
    encode_manifest,
    encode_root,
    encode_version,
    find_entry,
    pack_u64,
    unpack_u64,
)
from blockstore.codec.messages import Extent, KeyWrite, Placement, SnapshotRecord
from blockstore.errors import Corrupt, UnknownFormat
from blockstore.ids import ChunkId, DiskId, RequestId, SessionId, VolumeId
from blockstore.volume.lsm.bloom_filter import BITS_PER_KEY
from tests.support.paths import ROOT

CHUNK = ChunkId(VolumeId(3), 4, 5)
PAGE = ROOT / "docs/formats/volume.md"


def batch() -> bytes:
    put = PutRecord(RequestId(SessionId(1), 2), 1, b"k", b"m", 3, 0xAABBCCDD, -1, True)
    delete = DeleteRecord(RequestId(SessionId(1), 3), 1, b"k", -1)
    built = build_batch(9, [(put, b"abc"), (delete, None)])
    return encode_header(built, CHUNK, 128, 17) + built.body


def test_batch_matches_golden_bytes() -> None:
    assert batch().hex() == GOLDEN_BATCH


def test_batch_round_trips_with_value_offsets() -> None:
    data = memoryview(batch())
    header = decode_header(data, CHUNK, 128)
    records = decode_records(header, data[64 : 64 + header.n_block], "here")
    first, second = records
    assert isinstance(first, PutRecord)
    assert isinstance(second, DeleteRecord)
    at = value_offsets(header, records)
    assert bytes(data[at[0] : at[0] + first.size]) == b"abc"
    assert at[1] == -1
    assert header.length == data.nbytes


def read_batch(data: memoryview) -> None:
    header = decode_header(data, CHUNK, 128)
    decode_records(header, data[64 : 64 + header.n_block], "here")


@pytest.mark.parametrize(
    ("chunk", "offset"),
    [(CHUNK, 0), (CHUNK, 129), (ChunkId(VolumeId(3), 4, 6), 128), (ChunkId(VolumeId(2), 4, 5), 128)],
)
def test_misplaced_batch_is_rejected(chunk: ChunkId, offset: int) -> None:
    with pytest.raises(Corrupt):
        decode_header(memoryview(batch()), chunk, offset)


@pytest.mark.parametrize("flipped", [0, 5, 9, 25, 33, 41, 57, 61])
def test_a_flipped_bit_in_a_header_is_seen(flipped: int) -> None:
    data = bytearray(batch())
    data[flipped] ^= 0x10
    with pytest.raises((Corrupt, UnknownFormat)):
        read_batch(memoryview(data))


def test_a_newer_journal_is_refused_by_its_version() -> None:
    data = bytearray(batch())
    data[4] = 2
    with pytest.raises(UnknownFormat, match="version 2"):
        decode_header(memoryview(data), CHUNK, 128)


VOLUME = VolumeId(3)
RUN = RunInfo((), {}, 400, 12, 3, 300)


def block(index: int = 0) -> bytes:
    extent = Extent(CHUNK, 192, 3, 3, 7)
    newest = encode_version(StoredVersion(9, b"m", 3, 7, (extent,)))
    older = encode_version(StoredVersion(5, None))
    return encode_block(VOLUME, 12, index, [(b"k", newest, (older,)), (b"l", None, ())])


def read_block(data: bytes | bytearray, volume: VolumeId = VOLUME, index: int = 0) -> list[RunEntry]:
    return decode_entries(block_body(volume, 12, index, memoryview(data)))


def the_index() -> RunIndex:
    ends, newest = array("Q", [100, 300]), array("Q", [PURGED_SEQUENCE, 9])
    return RunIndex(
        [b"k", b"m"],
        pack_u64(ends),
        pack_u64(newest),
        b"\1\0",
        pack_u64(array("Q", [1 << 63])),
        ChunkSet([CHUNK]),
    )


def one_part(index: RunIndex) -> bytes:
    (data,) = encode_index(VOLUME, 12, index)
    return data


def test_block_matches_golden_bytes() -> None:
    assert block().hex() == GOLDEN_BLOCK_3
    assert read_block(bytes.fromhex(GOLDEN_BLOCK_2)) == read_block(block())


def test_index_matches_golden_bytes() -> None:
    assert one_part(the_index()).hex() == GOLDEN_INDEX_3
    for golden in (GOLDEN_INDEX_2, GOLDEN_INDEX_3):
        assert decode_index(VOLUME, RUN, memoryview(bytes.fromhex(golden))) == the_index()
    assert list(unpack_u64(the_index().ends)) == [100, 300]


def test_a_large_index_is_in_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    complete = msgspec.structs.replace(the_index(), filter=bytes(range(8 * 5)))
    monkeypatch.setattr(run_file, "INDEX_PART_BLOCKS", 1)
    parts = list(encode_index(VOLUME, 12, complete))
    assert len(parts) == 2
    assert decode_index(VOLUME, RUN, memoryview(b"".join(parts))) == complete
    for wrong in (parts[0], parts[1], parts[1] + parts[0], b"".join(parts)[:-1]):
        with pytest.raises(Corrupt):
            decode_index(VOLUME, RUN, memoryview(wrong))


def test_extents_without_shard_field_are_read() -> None:
    """As written before values could share a stripe."""
    before, now = (decode_version(bytes.fromhex(encoded)) for encoded in VERSIONS)
    assert before == now
    assert before.extents[0].shard == -1


def test_a_block_reads_back() -> None:
    (key, newest, older), gone = read_block(block())
    assert key == b"k"
    assert newest is not None
    assert decode_version(newest).extents[0].chunk == CHUNK
    assert decode_version(older[0]) == StoredVersion(5, None)
    assert gone == (b"l", None, ())


@pytest.mark.parametrize("n", [1, 2, 300])
def test_one_entry_of_a_block_is_found_without_the_others(n: int) -> None:
    """With 300 entries, some keys share a mark."""
    entries = [(b"%03d" % number, b"v%d" % number, (b"o",) * (number % 3)) for number in range(n)]
    body = block_body(VOLUME, 12, 0, memoryview(encode_block(VOLUME, 12, 0, entries)))
    assert [find_entry(body, key) for key, _, _ in entries] == entries
    assert not any(find_entry(body, b"x%d" % number) for number in range(1_000))


@pytest.mark.parametrize("flipped", range(0, 60, 3))
def test_a_flipped_bit_in_a_block_is_seen(flipped: int) -> None:
    data = bytearray(block())
    data[flipped] ^= 0x04
    with pytest.raises((Corrupt, UnknownFormat)):
        read_block(data)


def test_block_of_other_volume_or_position_is_rejected() -> None:
    with pytest.raises(Corrupt):
        read_block(block(), VolumeId(4))
    with pytest.raises(Corrupt):
        read_block(block(1))
    with pytest.raises(Corrupt):
        read_block(one_part(the_index()), index=2)


@pytest.mark.parametrize("flipped", [*range(0, 60, 3), 70, 90])
def test_a_flipped_bit_in_an_index_is_seen(flipped: int) -> None:
    data = bytearray(one_part(the_index()))
    data[flipped] ^= 0x04
    with pytest.raises((Corrupt, UnknownFormat)):
        decode_index(VOLUME, RUN, memoryview(data))


@pytest.mark.parametrize(
    "changes",
    [
        {"first_keys": [b"m", b"k"]},
        {"first_keys": [b"k", b"k"]},
        {"with_history": b"\0"},
        {"newest": b"\0" * 8},
        {"filter": b""},
        {"filter": b"\0" * 9},
        {"ends": pack_u64(array("Q", [300, 300]))},
        {"ends": pack_u64(array("Q", [0, 300]))},
        {"ends": pack_u64(array("Q", [100, 301]))},
    ],
    ids=str,
)
def test_inconsistent_index_is_rejected(changes: dict[str, Any]) -> None:
    data = one_part(msgspec.structs.replace(the_index(), **changes))
    with pytest.raises(Corrupt):
        decode_index(VOLUME, RUN, memoryview(data))


def test_index_of_another_run_is_rejected() -> None:
    data = memoryview(one_part(the_index()))
    for run in (RunInfo((), {}, 400, 13, 3, 300), RunInfo((), {}, 400, 12, 3, 299)):
        with pytest.raises(Corrupt):
            decode_index(VOLUME, run, data)
    with pytest.raises(Corrupt):
        decode_index(VolumeId(4), RUN, data)


def test_a_root_reads_back_and_another_version_is_refused() -> None:
    root = CheckpointRoot(
        3, 12, 99, (Extent(CHUNK, 0, 99, 99, 1),), {CHUNK: Placement(1, 1, (DiskId(1), DiskId(2)))}, CHUNK, 64
    )
    assert decode_root(encode_root(root)) == root
    for version in (1, 4):
        with pytest.raises(UnknownFormat):
            decode_root(encode_root(msgspec.structs.replace(root, version=version)))


@pytest.mark.parametrize(("version", "golden"), [(2, "GOLDEN_ROOT_2"), (3, "GOLDEN_ROOT_3")])
def test_a_root_of_every_version_is_read(version: int, golden: str) -> None:
    root = decode_root(bytes.fromhex(globals()[golden]))
    volume = VolumeId(9 if version > 2 else 0)
    assert root == CheckpointRoot(
        version, 12, 99, (Extent(CHUNK, 0, 99, 99, 1),), {CHUNK: Placement(1, 1, (DiskId(1), DiskId(2)))},
        CHUNK, 64, volume,
    )  # fmt: skip
    if version == VERSION:
        assert encode_root(root).hex() == globals()[golden]


def the_head() -> CheckpointManifest:
    chunk = StoredChunk(CHUNK, Placement(1, 0, (DiskId(1),)), 64, "data", SessionId(7), 60, 50, 60, 60, 11)
    run = RunInfo((Extent(CHUNK, 0, 9, 9, 1),), {}, 9, 8, 2, 5, VolumeId(2), 6)
    return CheckpointManifest(
        12, CHUNK, 64, (run,), (SnapshotRecord("s", 10, 1.5, True, 3),), (), (chunk,), 2,
        (Anchor(11, 10, "s", "c", 3, 12),),
        (ForeignChunk(ChunkId(VolumeId(2), 1, 1), Placement(1, 0, (DiskId(1),))),),
    )  # fmt: skip


def test_head_matches_golden_bytes() -> None:
    assert encode_manifest(VOLUME, the_head()).hex() == GOLDEN_HEAD_WITH_REPEATS
    for golden in (
        GOLDEN_HEAD_3,
        GOLDEN_HEAD_WITH_SCHEDULES,
        GOLDEN_HEAD_WITH_SETTINGS,
        GOLDEN_HEAD_WITH_USAGE,
        GOLDEN_HEAD_WITH_ROLE,
        GOLDEN_HEAD_WITH_NOTES,
        GOLDEN_HEAD_WITH_REPEATS,
    ):
        assert decode_manifest(VOLUME, memoryview(bytes.fromhex(golden))) == the_head()


def test_a_head_from_before_there_were_clones_is_read() -> None:
    head = decode_manifest(VOLUME, memoryview(bytes.fromhex(GOLDEN_HEAD_2)))
    now = the_head()
    before = msgspec.structs.replace(
        now,
        runs=tuple(msgspec.structs.replace(run, volume=VolumeId(0), as_of=0) for run in now.runs),
        snapshots=(SnapshotRecord("s", 10, 1.5, True),),
        chunks=tuple(msgspec.structs.replace(chunk, opened=0) for chunk in now.chunks),
        anchors=(),
        foreign=(),
    )
    assert head == before


def test_a_head_of_another_version_is_refused() -> None:
    data = bytearray(encode_manifest(VOLUME, the_head()))
    data[4] = 4
    data[32:36] = crc32c(bytes(data[:32])).to_bytes(4, "little")
    with pytest.raises(UnknownFormat, match="version 4"):
        decode_manifest(VOLUME, memoryview(data))


def test_documentation_matches_code() -> None:
    page = PAGE.read_text()
    assert f"Journal, version {journal_record.VERSION}" in page
    assert f"Runs, index and head, version {run_file.VERSION}" in page
    for magic in (run_file.RUN_MAGIC, run_file.INDEX_MAGIC, run_file.MANIFEST_MAGIC):
        assert f"`{magic.decode()}`" in page
    assert f"{BITS_PER_KEY} bits for each" in page
    for struct in (RunIndex, RunInfo, CheckpointManifest, CheckpointRoot, Anchor, ForeignChunk):
        names = ", ".join(name.replace("_", " ") for name in struct.__struct_fields__)
        assert f"`[{names}]`" in page
    assert f"a header of {journal_record.HEADER_BYTES} bytes" in page
    records = page[page.index("| tag | record |") : page.index("The values of the puts")]
    tags = re.findall(r"^\| (\d+) \|", records, re.MULTILINE)
    kinds = journal_record.JournalRecord.__args__
    assert sorted(int(tag) for tag in tags) == sorted(kind.__struct_config__.tag for kind in kinds)


def test_restore_record_matches_golden_bytes() -> None:
    restore = RestoreRecord(RequestId(SessionId(1), 4), 1, (b"k", b"l"), 8, (b"m", b"n"))
    built = build_batch(9, [(restore, None)])
    assert built.body.hex() == GOLDEN_RESTORE
    data = memoryview(encode_header(built, CHUNK, 0, 17) + built.body)
    header = decode_header(data, CHUNK, 0)
    assert decode_records(header, data[64:], "here") == (restore,)


def test_an_exact_restore_differs_from_a_restore_only_in_its_tag() -> None:
    restore = journal_record.ExactRestoreRecord(RequestId(SessionId(1), 4), 1, (b"k", b"l"), 8, (b"m", b"n"))
    built = build_batch(9, [(restore, None)])
    assert built.body.hex() == GOLDEN_RESTORE.replace("919609", "919614")
    data = memoryview(encode_header(built, CHUNK, 0, 17) + built.body)
    assert decode_records(decode_header(data, CHUNK, 0), data[64:], "here") == (restore,)


def test_skip_record_matches_golden_bytes() -> None:
    assert (
        build_batch(9, [(journal_record.SkipRecord(1 << 32), None)]).body.hex() == "919215cf0000000100000000"
    )


def test_join_record_matches_golden_bytes() -> None:
    request, sources = RequestId(SessionId(1), 4), ((b"p", 5), (b"q", 6))
    join = JoinRecord(request, 1, b"k", b"m", 3, 9, sources, -1, ((b"u", 2),), (b"u",))
    golden = "919b1392010401c4016bc4016d0309" + "9292c401700592c4017106" + "ff" + "9192c4017502" + "91c40175"
    assert journal_record.build_batch(1, [(join, None)]).body.hex() == golden


def test_batch_record_matches_golden_bytes() -> None:
    extent = Extent(CHUNK, 2, 9, 9, 5)
    changes = (
        KeyWrite(b"k", b"m", 2, 3, -1),
        KeyWrite(b"l", None, 0, 0, 5),
        KeyWrite(b"m", b"", 9, 5, -1, (extent,)),
        KeyWrite(b"n", b"", 1, 4, 0),
    )
    put = PutRecord(RequestId(SessionId(1), 3), 1, b"k", b"m", 3, 0, -1, True)
    record = BatchRecord(RequestId(SessionId(1), 2), 1, changes, ((b"w", 8),))
    built = build_batch(9, [(record, b"abc"), (put, b"def")])
    assert built.body.hex() == GOLDEN_CHANGES
    data = memoryview(encode_header(built, CHUNK, 0, 17) + built.body)
    header = decode_header(data, CHUNK, 0)
    records = decode_records(header, data[64 : 64 + header.n_block], "here")
    assert records == built.records
    assert value_offsets(header, records) == built.value_offsets


GOLDEN_CHANGES = (
    "92950b920102019496c4016bc4016d0203ff9096c4016cc00000059096c4016dc4000905ff91969303040502090905ff"
    "96c4016ec400010400909192c40177089a0192010301c4016bc4016d0300ffc390616263646566"
)
GOLDEN_RESTORE = "91960992010401" + "92c4016bc4016c" + "08" + "92c4016dc4016e"
GOLDEN_BATCH = (
    "42534a310100000003000000000000000400000000000000090000000000000002000000200000000300000000000000"
    "11000000000000001ebd2338abe509b4929a0192010201c4016bc4016d03ceaabbccddffc390950292010301c4016bff"
    "616263"
)
GOLDEN_BLOCK_3 = (
    "425352310300000003000000000000000c000000000000000000000038000000ade61d7cc44fb35e02005dfe10000000"
    "320000003800000093c4016bc4139509c4016d0307919693030405ccc0030307ff91c4069505c000009093c4016cc090"
)
GOLDEN_BLOCK_2 = (
    "425352310200000003000000000000000c0000000000000000000000290000001c7629ea8e7f65dd9293c4016bc41395"
    "09c4016d0307919693030405ccc0030307ff91c4069505c000009093c4016cc090"
)
GOLDEN_INDEX_3 = (
    "425358310300000003000000000000000c00000000000000000000003f0000003dd4b1e387f3356f9692c4016bc4016d"
    "c41064000000000000002c01000000000000c410ffffffffffffffff0900000000000000c4020100c408000000000000"
    "00809193030405"
)
GOLDEN_INDEX_2 = (
    "425358310200000003000000000000000c00000000000000020000003f00000047a5dcd387f3356f9692c4016bc4016d"
    "c41064000000000000002c01000000000000c410ffffffffffffffff0900000000000000c4020100c408000000000000"
    "00809193030405"
)
VERSIONS = (
    "9509c4016d0307919593030405ccc0030307",
    "9509c4016d0307919693030405ccc0030307ff",
)

GOLDEN_ROOT_2 = "97020c6391969303040500636301ff81930304059301019201029303040540"
GOLDEN_ROOT_3 = "98030c6391969303040500636301ff8193030405930101920102930304054009"
GOLDEN_HEAD_2 = (
    "425348310200000003000000000000000c000000000000000000000041000000adb21ab8f014b730980c930304"
    "0540919691969303040500090901ff800908020591952ba1730acb3ff8000000000000c3909199930304059301"
    "00910140a464617461073c323c3c02"
)
GOLDEN_HEAD_3 = (
    "425348310300000003000000000000000c00000000000000000000005a0000007b620d67f202d7859a0c930304"
    "0540919891969303040500090901ff8009080205020691962ba1730acb3ff8000000000000c30390919a930304"
    "05930100910140a464617461073c323c3c0b0291960b0aa173a163030c9192930201019301009101"
)
GOLDEN_HEAD_WITH_REPEATS = (
    "425348310300000003000000000000000c0000000000000000000000620000002ba408af4b6c62209e0c9303040540919891"
    "969303040500090901ff8009080205020691982ba1730acb3ff8000000000000c303c2c090919c93030405930100910140a4"
    "64617461073c323c3c0b00ff0291960b0aa173a163030c919293020101930100910190c0c0c0"
)
GOLDEN_HEAD_WITH_NOTES = (
    "425348310300000003000000000000000c000000000000000000000060000000aa876f10707be6699e0c9303040540919891"
    "969303040500090901ff8009080205020691982ba1730acb3ff8000000000000c303c2c090919a93030405930100910140a4"
    "64617461073c323c3c0b0291960b0aa173a163030c919293020101930100910190c0c0c0"
)
GOLDEN_HEAD_WITH_ROLE = (
    "425348310300000003000000000000000c00000000000000000000005f00000030f96ac1b74087329e0c9303040540919891"
    "969303040500090901ff8009080205020691972ba1730acb3ff8000000000000c303c290919a93030405930100910140a464"
    "617461073c323c3c0b0291960b0aa173a163030c919293020101930100910190c0c0c0"
)
GOLDEN_HEAD_WITH_USAGE = (
    "425348310300000003000000000000000c00000000000000000000005e00000088532f1c0dc85c6a9d0c9303040540919891"
    "969303040500090901ff8009080205020691972ba1730acb3ff8000000000000c303c290919a93030405930100910140a464"
    "617461073c323c3c0b0291960b0aa173a163030c919293020101930100910190c0c0"
)
GOLDEN_HEAD_WITH_SETTINGS = (
    "425348310300000003000000000000000c00000000000000000000005d000000b1da0d7e1684a6e79c0c930304"
    "0540919891969303040500090901ff8009080205020691972ba1730acb3ff8000000000000c303c290919a9303"
    "0405930100910140a464617461073c323c3c0b0291960b0aa173a163030c919293020101930100910190c0"
)
GOLDEN_HEAD_WITH_SCHEDULES = (
    "425348310300000003000000000000000c00000000000000000000005b000000c3c848ba1ed5a08d9a0c930304"
    "0540919891969303040500090901ff8009080205020691972ba1730acb3ff8000000000000c303c290919a9303"
    "0405930100910140a464617461073c323c3c0b0291960b0aa173a163030c9192930201019301009101"
)
