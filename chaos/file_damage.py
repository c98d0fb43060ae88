"""Damage to the ends of fragment files, as a disk that ignores syncs leaves it after a crash.

Unlike bit rot (`bit_rot.py`), most of this damage is undetectable on the disk itself: the file looks like an
intact, shorter fragment. The files' node must not be running.
"""

from __future__ import annotations

import os
import random
import shutil
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Literal, get_args

from blockstore.codec.files import journal_record, superblock
from blockstore.codec.files.fragment_file import (
    BLOCK_BYTES,
    DATA_START,
    HEADER_BYTES,
    LOG_START,
    RECORD_BYTES,
    FragmentHeader,
    PieceRecord,
    SlotState,
    decode_header,
    decode_records,
    record_seed,
)
from blockstore.errors import Corrupt
from blockstore.ids import DiskId
from blockstore.runtime.data_key import DataKey
from chaos.bit_rot import data_extents, flip_bit, fragment_files

Damage = Literal["zeroed", "older", "truncated", "flipped", "missing"]
DAMAGES: tuple[Damage, ...] = get_args(Damage)
SECTOR_BYTES = 512


@dataclass(frozen=True, slots=True)
class FragmentFile:
    """A slot file that holds a fragment."""

    path: Path
    header: FragmentHeader
    is_journal: bool

    @property
    def is_open(self) -> bool:
        return self.header.state is SlotState.OPEN

    def read_records(self) -> list[PieceRecord]:
        header = self.header
        with self.path.open("rb") as file:
            file.seek(LOG_START)
            log = file.read(DATA_START - LOG_START)
        seed = record_seed(header.chunk, header.slot, header.tenancy, header.salt)
        return decode_records(log, seed, header.tenancy)


def _read_superblock(disk: Path) -> superblock.Superblock:
    return superblock.decode_superblock((disk / superblock.NAME).read_bytes(), str(disk))


def read_disk_id(disk: Path) -> DiskId:
    return _read_superblock(disk).disk


def read_fragments(disk: Path, master_keys: Sequence[bytes] = ()) -> list[FragmentFile]:
    """Return the fragments on a disk. Its node may be running."""
    block, fragments = _read_superblock(disk), list[FragmentFile]()
    key = DataKey.unwrap(block.key_slots, master_keys)
    if block.key_slots and key is None:
        raise ValueError(f"{disk} is encrypted, and none of the master keys opens it.")
    for path in fragment_files(disk):
        with suppress(FileNotFoundError), path.open("rb") as file:
            header = decode_header(file.read(HEADER_BYTES), block.disk, int(path.name))
            if header is not None and header.state is not SlotState.FREE:
                file.seek(DATA_START)
                start = file.read(journal_record.HEADER_BYTES)
                if key and header.salt:
                    start = key.derive_cipher(header.salt).apply(0, start)
                fragments.append(FragmentFile(path, header, _is_first_batch(start, header)))
    return fragments


def read_open_journals(disk: Path, master_keys: Sequence[bytes] = ()) -> list[FragmentFile]:
    """Return the fragments of open journal chunks on a disk."""
    return [file for file in read_fragments(disk, master_keys) if file.is_open and file.is_journal]


def copy_file(source: Path, target: Path) -> None:
    """Copy a file and keep its holes. A file that is being appended to is copied in an earlier state."""
    with source.open("rb") as reader, target.open("wb") as writer:
        writer.truncate(os.fstat(reader.fileno()).st_size)
        for start, end in data_extents(source):
            reader.seek(start)
            writer.seek(start)
            writer.write(reader.read(end - start))


def copy_fragments(fragments: list[FragmentFile], folder: Path) -> None:
    """Replace `folder` with copies of the files, for the damage "older"."""
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    for fragment in fragments:
        with suppress(FileNotFoundError):
            copy_file(fragment.path, folder / fragment.path.name)


def damage_fragment(fragment: FragmentFile, damage: Damage, rng: random.Random, copies: Path) -> None:
    """Damage the last writes to a fragment.

    "older" restores the file from `copies`, and deletes it if it has no copy there. The other kinds that keep
    the file hit the end of its record log or the end of its data.
    """
    path = fragment.path
    if damage == "older" and (copies / path.name).exists():
        copy_file(copies / path.name, path)
        return
    if damage in ("older", "missing"):
        path.unlink()
        return
    records = fragment.read_records()
    if not records:
        return
    last = records[-1]
    region_start, end, last_bytes = rng.choice(
        (
            (LOG_START, LOG_START + (last.place + 1) * RECORD_BYTES, RECORD_BYTES),
            (DATA_START, DATA_START + last.offset + last.length, last.length),
        )
    )
    if damage == "flipped":
        flip_bit(path, rng.randrange(end - last_bytes, end), rng)
    elif damage == "truncated":
        os.truncate(path, rng.randrange(region_start, end))
    else:
        end += -end % SECTOR_BYTES
        start = max(region_start, end - rng.choice((SECTOR_BYTES, BLOCK_BYTES)))
        with path.open("r+b") as file:
            file.seek(start)
            file.write(bytes(end - start))


def _is_first_batch(data: bytes, header: FragmentHeader) -> bool:
    if len(data) < journal_record.HEADER_BYTES:
        return False
    try:
        journal_record.decode_header(memoryview(data), header.chunk, 0)
    except Corrupt:
        return False
    return True
