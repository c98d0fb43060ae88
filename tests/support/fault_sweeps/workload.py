"""The writes of both sweeps, the record of their acknowledgements, and the stores that they produce."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import trio

from blockstore import aio
from blockstore.config import INLINE_BYTES_MAX
from blockstore.errors import BlockStoreError, NotFound
from blockstore.ids import KiB
from blockstore.node.disk import reserved_slots, slots
from blockstore.volume.maintenance import tasks
from tests.support.fault_sweeps.determinism import run_deterministically
from tests.support.fault_sweeps.images import StoreImage, read_image, restore
from tests.support.fault_sweeps.isolation import exit_with, run_in_fork
from tests.support.small_files import small_files

VOLUMES = ("bucket", "device", "tree")
BLOCK_BYTES = 4096
TIMEOUT_SECONDS = 2.0
MAINTENANCE_SECONDS = 1.3


def open_store(root: Path, n_directories: int) -> aio.Store:
    return aio.open([root / name for name in "abc"[:n_directories]], memory="256M")


@contextmanager
def small_stores() -> Generator[None]:
    """Reduce the number of empty slots and the size of mostly empty files, which dominate the cost."""
    with (
        small_files(log_bytes=16 * KiB, fence_bytes=16 * KiB),
        patch.object(reserved_slots, "N_RESERVED", 1),
        patch.object(slots, "SPARES", 1),
    ):
        yield


def eager_maintenance() -> AbstractContextManager[object]:
    """Make checkpoints, packing and cleanup due in a tiny store within `MAINTENANCE_SECONDS`."""
    return patch.multiple(
        tasks, CHECKPOINT_JOURNAL_CHUNKS=2, TINY_CHUNKS_MAX=1,
        PACK_POLL_SECONDS=0.7, CLEANUP_SECONDS=0.4,
    )  # fmt: skip


@dataclass
class WriteLedger:
    """The values that each key may have: the last acknowledged one, and those of later failed writes."""

    allowed: dict[str, dict[int, list[bytes | None]]] = field(
        default_factory=lambda: {volume: {} for volume in VOLUMES}
    )

    async def write(self, store: aio.Store, volume: str, values: dict[int, bytes | None]) -> None:
        """Write the values in order, until one fails. None deletes an object."""
        handle = await _open_volume(store, volume, writable=True)
        for key, value in values.items():
            self.allowed[volume].setdefault(key, [None]).append(value)
            if value is None:
                await handle.delete(str(key), timeout=TIMEOUT_SECONDS)
            elif volume == "bucket":
                await handle.put(str(key), value, timeout=TIMEOUT_SECONDS)
            else:
                address = key * BLOCK_BYTES if volume == "device" else str(key)
                await handle.write(address, value, timeout=TIMEOUT_SECONDS)
            self.allowed[volume][key] = [value]

    async def find_wrong_values(self, store: aio.Store, volume: str, errors: list[str]) -> list[str]:
        """Read every key. Return the wrong answers, and append failed reads to `errors`."""
        wrong = list[str]()
        with collecting(errors):
            try:
                handle = await _open_volume(store, volume, writable=False)
            except NotFound:
                return [f"the {volume} does not exist"]
            for key, allowed in self.allowed[volume].items():
                with collecting(errors):
                    if (value := await _read(handle, volume, key)) not in allowed:
                        wrong.append(f"key {key} of the {volume} is {value[:8] if value else 'absent'!r}")
        return wrong


@contextmanager
def collecting(errors: list[str]) -> Generator[None]:
    """Catch and record the store's and the system's errors. Any other exception is a bug."""
    try:
        yield
    except* (BlockStoreError, OSError) as group:
        errors.append(repr(group.exceptions[0]))


async def _open_volume(store: aio.Store, volume: str, *, writable: bool) -> Any:
    if volume == "device":
        return await store.block_device(volume, writable=writable, timeout=TIMEOUT_SECONDS)
    return await (store.bucket if volume == "bucket" else store.file_tree)(volume, timeout=TIMEOUT_SECONDS)


async def _read(handle: Any, volume: str, key: int) -> bytes | None:
    if volume == "device":
        block = bytes(await handle.read(key * BLOCK_BYTES, BLOCK_BYTES, timeout=TIMEOUT_SECONDS))
        return block if any(block) else None
    try:
        return bytes(
            await (handle.get if volume == "bucket" else handle.read)(str(key), timeout=TIMEOUT_SECONDS)
        )
    except NotFound, FileNotFoundError:
        return None


def plan_writes(volume: str, run_number: int) -> dict[int, bytes | None]:
    """Return one run's writes: a new key, and in the bucket a large object, an overwrite and a delete."""
    block = f"{volume[0]} run {run_number} ".encode().ljust(BLOCK_BYTES, b".")
    if volume != "bucket":
        return {run_number: block}
    large = block * (INLINE_BYTES_MAX // BLOCK_BYTES + 1)
    return {0: block, run_number: large} | ({1: None} if run_number == 3 else {})


async def _wait_for_checkpoints() -> None:
    with patch.multiple(tasks, CHECKPOINT_IDLE_SECONDS=0.0, CHECKPOINT_IDLE_RECORDS=2):
        await trio.sleep(MAINTENANCE_SECONDS)


class PreparedStore(NamedTuple):
    images: list[StoreImage]
    """The files after each run."""
    ledger: WriteLedger


def prepare_store(root: Path, n_directories: int, *, n_runs: int, is_killed: bool = False) -> PreparedStore:
    """Write a store with a checkpoint and a later journal. With `is_killed`, it is left unclosed."""

    async def run(run_number: int, ledger: WriteLedger) -> WriteLedger:
        async with open_store(root, n_directories) as store:
            if run_number == 1:
                await store.create_bucket("bucket")
                await store.create_block_device("device", 16 * BLOCK_BYTES)
                await store.create_file_tree("tree")
            for volume in VOLUMES:
                await ledger.write(store, volume, plan_writes(volume, run_number))
            if run_number == n_runs - 1:
                await _wait_for_checkpoints()
                await ledger.write(store, "bucket", {10: b"first", 11: b"second"})
                await _wait_for_checkpoints()
            if is_killed and run_number == n_runs:
                exit_with(ledger)
        return ledger

    restore(root, {})
    images, ledger = list[StoreImage](), WriteLedger()
    for number in range(1, n_runs + 1):
        with patch.object(tasks.VolumeMaintenance, "_send_deletions"):  # The dropped chunks become strays.
            ledger = run_in_fork(partial(run_deterministically, number, partial(run, number, ledger)))
        images.append(read_image(root))
    return PreparedStore(images, ledger)


class Inspection(NamedTuple):
    """What a user sees in a store."""

    wrong: list[str]
    errors: list[str]
    alarms: list[str]
    """The health codes with the severity danger."""

    @property
    def is_complete(self) -> bool:
        return not (self.wrong or self.errors)


def inspect_store(root: Path, n_directories: int, ledger: WriteLedger, run_number: int) -> Inspection:
    """Open the store, give it time to delete what it takes for garbage, and then read everything."""
    seen = Inspection([], [], [])

    async def inspect() -> None:
        async with open_store(root, n_directories) as store:
            await trio.sleep(MAINTENANCE_SECONDS)
            for volume in VOLUMES:
                seen.wrong.extend(await ledger.find_wrong_values(store, volume, seen.errors))
            seen.alarms.extend(
                fact.code for fact in (await store.status()).facts if fact.severity == "danger"
            )

    with collecting(seen.errors), patch.object(tasks, "CLEANUP_SECONDS", 0.4):
        run_deterministically(run_number, inspect)
    return seen
