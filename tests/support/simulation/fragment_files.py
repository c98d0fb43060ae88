"""Finds fragments in the files of a simulated disk, and damages their ends. The node need not be running."""

from __future__ import annotations

from dataclasses import dataclass

from blockstore.codec.files.fragment_file import (
    DATA_START,
    HEADER_BYTES,
    LOG_START,
    RECORD_BYTES,
    FragmentHeader,
    SlotState,
    decode_header,
    decode_records,
    record_seed,
)
from blockstore.ids import ChunkId, DiskId
from blockstore.node.disk.slots_driver import FOLDER
from tests.support.simulator.disk import SimDisk
from tests.support.simulator.disk_content import SECTOR_BYTES


@dataclass(frozen=True, slots=True)
class FragmentFile:
    """A slot file that holds a fragment."""

    disk: SimDisk
    name: str
    header: FragmentHeader

    def read_ends(self) -> tuple[int, int]:
        """Return the file offsets at which the record log and the data end."""
        header = self.header
        log = self.disk.peek(self.name, LOG_START, DATA_START - LOG_START)
        seed = record_seed(header.chunk, header.slot, header.tenancy, header.salt)
        records = decode_records(log, seed, header.tenancy)
        if not records:
            return LOG_START, DATA_START
        last = records[-1]
        return LOG_START + (last.place + 1) * RECORD_BYTES, DATA_START + last.offset + last.length

    def zero_log_end(self, n_sectors: int) -> None:
        """Zero the last sectors that hold records."""
        self._zero_sectors(LOG_START, self.read_ends()[0], n_sectors)

    def zero_data_end(self, n_sectors: int) -> None:
        """Zero the last sectors that hold data."""
        self._zero_sectors(DATA_START, self.read_ends()[1], n_sectors)

    def flip_last_record(self, bit: int = 0) -> None:
        self.disk.flip(self.name, self.read_ends()[0] - RECORD_BYTES + bit // 8, 1 << bit % 8)

    def _zero_sectors(self, region_start: int, end: int, n_sectors: int) -> None:
        end += -end % SECTOR_BYTES
        start = max(region_start, end - n_sectors * SECTOR_BYTES)
        self.disk.overwrite(self.name, start, bytes(end - start))


def read_fragment_files(disk: SimDisk, disk_id: DiskId) -> dict[ChunkId, FragmentFile]:
    """Return the files whose headers name a chunk."""
    files: dict[ChunkId, FragmentFile] = {}
    for slot in filter(str.isdigit, disk.names(FOLDER)):
        name = f"{FOLDER}/{slot}"
        header = decode_header(disk.peek(name, 0, HEADER_BYTES), disk_id, int(slot))
        if header is not None and header.state is not SlotState.FREE:
            files[header.chunk] = FragmentFile(disk, name, header)
    return files
