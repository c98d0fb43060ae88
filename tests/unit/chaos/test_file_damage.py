"""Damage to fragment files hits the latest writes, and journals are told apart from other chunks."""

from __future__ import annotations

import random
from array import array
from pathlib import Path

import pytest

from blockstore.codec.files import fragment_file, journal_record, superblock
from blockstore.codec.files.fragment_file import DATA_START, LOG_START, FragmentHeader, SlotState
from blockstore.ids import ChunkId, DiskId, MiB, VolumeId
from blockstore.runtime.data_key import DataKey
from chaos.file_damage import (
    DAMAGES,
    Damage,
    copy_fragments,
    damage_fragment,
    read_fragments,
    read_open_journals,
)

DISK = DiskId(3)
APPEND = b"\xaa" * 100


def chunk_of(slot: int) -> ChunkId:
    return ChunkId(VolumeId(1), 1, slot)


def write_fragment(disk, slot, appends, state=SlotState.OPEN, key=None):
    (disk / "fragments").mkdir(exist_ok=True)
    slots, salt = (key.slots, key.new_salt()) if key else (b"", b"")
    block = superblock.Superblock(DISK, "c", key_slots=slots)
    (disk / superblock.NAME).write_bytes(superblock.encode_superblock(block))
    if key:
        appends = [key.derive_cipher(salt).apply(0, b"".join(appends))]
    chunk, path = chunk_of(slot), disk / "fragments" / f"{slot:08d}"
    seeds = fragment_file.piece_seed(chunk, 0, salt), fragment_file.record_seed(chunk, slot, 1, salt)
    with path.open("wb") as file:
        file.truncate(fragment_file.file_bytes(MiB))
        file.write(
            fragment_file.encode_header(FragmentHeader(state, 1, DISK, slot, 1, MiB, chunk, salt=salt))
        )
        offset, ends, crcs = 0, array("I"), array("I")
        for data in appends:
            file.write(
                fragment_file.encode_append(*seeds, 1, len(ends), 0, offset, memoryview(data), ends, crcs)
            )
            offset += len(data)
        file.seek(DATA_START)
        file.write(b"".join(appends))
    return path


def batch(slot: int) -> list[bytes]:
    return [journal_record.encode_header(journal_record.build_batch(0, []), chunk_of(slot), 0, 0)]


def test_encrypted_journal_is_selected_with_its_master_key(tmp_path):
    masters = [bytes(32)]
    write_fragment(tmp_path, 1, batch(1), key=DataKey.create(masters))
    [journal] = read_open_journals(tmp_path, masters)
    assert journal.read_records()
    with pytest.raises(ValueError, match="encrypted"):
        read_open_journals(tmp_path)


def test_only_open_journals_are_selected(tmp_path: Path) -> None:
    journal = write_fragment(tmp_path, 1, batch(1))
    write_fragment(tmp_path, 2, batch(2), SlotState.SEALED)
    write_fragment(tmp_path, 3, [APPEND])
    write_fragment(tmp_path, 4, batch(4), SlotState.FREE)
    assert [fragment.is_journal for fragment in read_fragments(tmp_path)] == [True, True, False]
    assert [fragment.path for fragment in read_open_journals(tmp_path)] == [journal]


@pytest.mark.parametrize("damage", DAMAGES)
def test_damage_destroys_the_last_append_and_keeps_the_header(tmp_path: Path, damage: Damage) -> None:
    for seed in range(6):
        write_fragment(tmp_path, 1, [APPEND] * 100)
        copy_fragments(read_fragments(tmp_path), tmp_path / "copies")
        path = write_fragment(tmp_path, 1, [APPEND] * 200)
        before = path.read_bytes()
        [fragment] = read_fragments(tmp_path)
        n_records = len(fragment.read_records())
        damage_fragment(fragment, damage, random.Random(seed), tmp_path / "copies")
        if damage == "missing":
            assert not path.exists()
            continue
        after = path.read_bytes()
        assert after[:LOG_START] == before[:LOG_START]
        if damage == "older":
            assert len(fragment.read_records()) == 100
        else:
            last_append = after[DATA_START + 199 * len(APPEND) :][: len(APPEND)]
            assert last_append != APPEND or len(fragment.read_records()) < n_records
