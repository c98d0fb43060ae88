"""Test harness for a fragment store on a manually stepped simulated disk."""

from __future__ import annotations

from collections.abc import Callable
from random import Random

from blockstore.codec.checksum import crc32c
from blockstore.codec.messages import FragmentSpec, FragmentState
from blockstore.errors import BlockStoreError
from blockstore.ids import ChunkId, DiskId, GiB, MiB, VolumeId
from blockstore.node.disk.formatting import format_disk
from blockstore.node.disk.fragment_store import FragmentStore
from blockstore.runtime.data_key import DataKey
from tests.support.simulator.disk import SimDisk

DISK = DiskId(3)
CLUSTER = "test"
VOLUME = VolumeId(7)
SPEC = FragmentSpec(shard_index=0, k=1, m=2, capacity=2 * MiB)


def chunk(number: int = 1, epoch: int = 1, volume: int = VOLUME) -> ChunkId:
    return ChunkId(VolumeId(volume), epoch, number)


def bytes_for(seed: int, length: int) -> bytes:
    return Random(seed).randbytes(length)


class DiskHarness:
    """A simulated disk, its fragment store, and the outcomes of requests by tag."""

    def __init__(self, seed: int = 0, capacity_bytes: int = GiB, key: DataKey | None = None) -> None:
        self.disk = SimDisk(Random(seed), capacity_bytes=capacity_bytes, key=key)
        self.disk.queues_metadata_jobs = True
        format_disk(self.disk, DISK, CLUSTER)
        self.events = list[tuple[str, str]]()
        self.outcomes = dict[object, object]()
        self.last_states: tuple[FragmentState, ...] = ()
        self.open()

    def open(self) -> None:
        self.store = FragmentStore(
            self.disk, DISK, CLUSTER, lambda code, text: self.events.append((code, text))
        )
        self.store.recover()
        self.store.start()
        self.store.create_spares()

    def restart(self) -> None:
        """Shut down cleanly and reopen."""
        self.disk.settle()
        self.store.close()
        self.open()
        self.disk.settle()

    def kill(self) -> None:
        """Kill the process and reopen. The page cache survives."""
        self.disk.process_ended()
        self.disk.power_on()
        self.open()
        self.disk.settle()

    def crash(self, rng: Random) -> None:
        self.disk.crash(rng)
        self.open()
        self.disk.settle()

    # --- asynchronous requests, whose results appear in `outcomes`

    def append(
        self,
        tag: object,
        where: ChunkId,
        offset: int,
        data: bytes,
        *,
        epoch: int | None = None,
        spec: FragmentSpec | None = SPEC,
        crc: int | None = None,
        take: Callable[[object], None] | None = None,
    ) -> None:
        self.store.append(
            where,
            where.epoch if epoch is None else epoch,
            offset,
            memoryview(data),
            crc32c(data) if crc is None else crc,
            spec if offset == 0 else None,
            take or self.value_callback(tag),
        )

    def value_callback(self, tag: object) -> Callable[[object], None]:
        def take(outcome: object) -> None:
            assert tag not in self.outcomes, "answered twice"
            self.outcomes[tag] = outcome

        return take

    # --- requests that run to completion

    def appended(
        self, where: ChunkId, offset: int, data: bytes, epoch: int | None = None, crc: int | None = None
    ) -> object:
        tag = object()
        self.append(tag, where, offset, data, epoch=epoch, crc=crc)
        self.disk.settle()
        return self.outcomes.pop(tag)

    def sealed(self, where: ChunkId, length: int, epoch: int | None = None) -> object:
        tag = object()
        self.store.seal(where, where.epoch if epoch is None else epoch, length, self.value_callback(tag))
        self.disk.settle()
        return self.outcomes.pop(tag)

    def deleted(self, where: ChunkId, epoch: int | None = None) -> object:
        tag = object()
        self.store.delete(where, where.epoch if epoch is None else epoch, self.value_callback(tag))
        self.disk.settle()
        return self.outcomes.pop(tag)

    def fenced(
        self, epoch: int, *chunks: ChunkId, volume: VolumeId = VOLUME
    ) -> tuple[FragmentState, ...] | BlockStoreError:
        results = list[tuple[FragmentState, ...] | BlockStoreError]()
        self.store.fence(volume, epoch, chunks, results.append)
        self.disk.settle()
        (outcome,) = results
        if isinstance(outcome, tuple):
            self.last_states = outcome
        return outcome

    def read(self, where: ChunkId, offset: int, length: int) -> bytes | BlockStoreError:
        results = list[memoryview | BlockStoreError]()
        try:
            data = self.store.reads.read_now(where, offset, length)
        except BlockStoreError as error:
            return error
        if data is None:
            self.store.reads.submit_read(where, offset, length, results.append)
            self.disk.settle()
        else:
            results.append(data)
        (outcome,) = results
        return outcome if isinstance(outcome, BlockStoreError) else bytes(outcome)

    def state(self, where: ChunkId) -> FragmentState | None:
        states = self.store.inventory.states((where,))
        return states[0] if states else None


def file_of(harness: DiskHarness, chunk_id: ChunkId) -> str:
    """Return the slot file that holds the chunk."""
    number = chunk_id.number.to_bytes(8, "little")
    names = [
        name
        for name in harness.disk.names("fragments")
        if harness.disk.peek(f"fragments/{name}", 64, 8) == number
    ]
    (name,) = names
    return f"fragments/{name}"
