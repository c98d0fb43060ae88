"""The pace and the size of the commits that record journal floors."""

from __future__ import annotations

from types import SimpleNamespace

import trio

from blockstore.codec.files.control_record import (
    JournalChunk,
    JournalFloorRecord,
    Transaction,
    decode_record,
    encode_command,
)
from blockstore.config import CHUNK_BYTES_MAX, RAFT_COMMAND_BYTES_MAX
from blockstore.ids import ChunkId, RequestId
from blockstore.volume.chunks.entry import OPEN
from blockstore.volume.chunks.floors import plan_floors
from blockstore.volume.chunks.floors_driver import FloorRecorder


def chunk_of(volume: int) -> ChunkId:
    return ChunkId(volume, 2**40, 2**40)


class Control:
    """A control plane in which every volume has an open chunk."""

    revision = 0

    def __init__(self, length: int = OPEN) -> None:
        self.floors, self.commit_times = {}, []
        self.views = SimpleNamespace(
            volume=lambda volume: SimpleNamespace(journal=[JournalChunk(chunk_of(volume), (1,), length)]),
            floor=self.floors.get,
            modified=lambda _: 2**40,
        )

    def next_request(self) -> RequestId:
        return RequestId(1, 1)

    async def transact(self, compares, puts, *, request, deadline) -> None:
        assert len(encode_command(Transaction(request, compares, puts, ()))) < RAFT_COMMAND_BYTES_MAX
        self.commit_times.append(trio.current_time())
        await trio.sleep(0.01)
        for key, value in puts:
            floor = decode_record(value, JournalFloorRecord, key)
            self.floors[floor.chunk.volume] = floor


async def test_500_busy_volumes_share_a_few_commits(autojump_clock) -> None:
    control = Control()
    recorder = FloorRecorder(control, SimpleNamespace(now=trio.current_time))
    writers = [SimpleNamespace(chunk=chunk_of(volume), acknowledged=CHUNK_BYTES_MAX) for volume in range(500)]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(recorder.run)
        for _ in range(120):
            for writer in writers:
                writer.acknowledged += 1
                recorder.on_acknowledged(writer)
            await trio.sleep(0.5)
        assert len(control.commit_times) <= 21
        await trio.sleep(10)
        nursery.cancel_scope.cancel()
    assert [control.floors[volume].length for volume in range(500)] == [CHUNK_BYTES_MAX + 120] * 500


def test_floor_is_planned_only_if_it_rises_in_an_open_chunk() -> None:
    def is_planned(control: Control, length: int) -> bool:
        control.floors[1] = JournalFloorRecord(chunk_of(1), 50)
        floors = [JournalFloorRecord(chunk_of(1), length)]
        return plan_floors(control.views, floors, control.next_request()) is not None

    assert is_planned(Control(), 51)
    assert not is_planned(Control(), 49)
    assert not is_planned(Control(length=60), 51)
