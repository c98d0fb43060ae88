"""Failing and corrupt disks in an embedded store.

No data is lost while replicas remain, and status reports the damage. Faults are injected into real files or
into system calls.
"""

from __future__ import annotations

import errno
import itertools
import os
import random
import time
from pathlib import Path
from typing import Any

import pytest

import blockstore
from blockstore.codec.messages import Placement
from blockstore.ids import DiskId, KiB
from blockstore.volume.chunks.allocator import ChunkAllocator
from chaos.bit_rot import fragment_files
from tests.support.command_line import mentions
from tests.support.waiting import wait_for, wait_until


def codes(store: blockstore.Store) -> set[str]:
    return {fact.code for fact in store.status().facts}


def rot(directory: Path, content: bytes) -> None:
    """Flip one bit in each byte of `content` in the fragment that holds it."""
    n_rotten = 0
    for path in fragment_files(directory / "disk"):
        at = path.read_bytes().find(content)
        if at >= 0:
            n_rotten += 1
            with path.open("r+b") as file:
                file.seek(at)
                file.write(bytes(byte ^ 1 for byte in content))
    assert n_rotten == 1


def test_corruption_found_by_read_is_bypassed_and_reported(tmp_path: Path) -> None:
    directories = [tmp_path / str(number) for number in range(3)]
    value = os.urandom(300_000)
    with blockstore.open(directories) as store:
        bucket = store.create_bucket("b")
        bucket.put("x", value)
        wait_for(lambda: codes(store), lambda found: not found)
        # Each replica is corrupt in a different range, so the client hits damage whichever one it prefers.
        rotten = [range(at, at + 100) for at in (50_000, 150_000, 250_000)]
        for directory, byte_range in zip(directories, rotten, strict=True):
            rot(directory, value[byte_range.start : byte_range.stop])

        def read_and_fetch_status() -> blockstore.Status:
            for byte_range in rotten:
                assert (
                    bucket.get("x", start=byte_range.start, end=byte_range.stop)
                    == value[byte_range.start : byte_range.stop]
                )
            return store.status()

        status = wait_for(
            read_and_fetch_status,
            lambda status: {fact.code for fact in status.facts} == {"fragments-damaged"},
        )
        assert status.severity == 1
        assert mentions(status.sentence, "health checks", "1 more disk")


def test_a_disk_whose_sync_failed_gets_no_new_chunks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    directories = [tmp_path / str(number) for number in range(3)]
    failing = directories[1] / "disk" / "fragments"
    real, fails = os.fdatasync, iter([True])  # Threads sync concurrently, and exactly one fails.

    def fdatasync(fd: int) -> None:
        if Path(os.readlink(f"/proc/self/fd/{fd}")).parent == failing and next(fails, False):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        real(fd)

    with blockstore.open(directories) as store:
        bucket = store.create_bucket("b")
        bucket.put("before", b"1")
        monkeypatch.setattr(os, "fdatasync", fdatasync)
        bucket.put("meanwhile", b"2")
        assert not next(fails, False)
        wait_until(lambda: "disk-suspect" in codes(store))
        chosen = list[Placement]()
        choose = ChunkAllocator.choose

        def choose_later(allocator: ChunkAllocator, *args: Any) -> Placement:
            """Clear the owner's own record of failures, so that only the suspect state excludes the disk."""
            allocator._avoided.clear()
            chosen.append(choose(allocator, *args))
            return chosen[-1]

        monkeypatch.setattr(ChunkAllocator, "choose", choose_later)
        bucket.put("large", bytes(1_000_000))
        assert chosen
        assert not any(DiskId(2) in placement.disks for placement in chosen)
    monkeypatch.undo()
    with blockstore.open(directories) as store:
        bucket = store.bucket("b")
        assert [bucket.get(name) for name in ("before", "meanwhile")] == [b"1", b"2"]
        assert bucket.get("large") == bytes(1_000_000)


def read_through(store: blockstore.Store) -> None:
    began = time.time()
    store.scrub(begin=True)
    wait_until(lambda: all(disk.finished > began for disk in store.scrub()))


def flip(path: Path, rng: random.Random) -> None:
    with path.open("r+b") as file:
        for _ in range(20):
            at = rng.randrange(path.stat().st_size)
            file.seek(at)
            byte = file.read(1)[0]
            file.seek(at)
            file.write(bytes((byte ^ 1 << rng.randrange(8),)))


def truncate(path: Path, rng: random.Random) -> None:
    os.truncate(path, rng.randrange(8 * KiB, path.stat().st_size // 64))


def zero(path: Path, rng: random.Random) -> None:
    path.write_bytes(bytes(path.stat().st_size))


def misplace(path: Path, rng: random.Random) -> None:
    other = rng.choice([each for each in fragment_files(path.parents[1]) if each != path])
    path.write_bytes(other.read_bytes())


def delete(path: Path, _: random.Random) -> None:
    path.unlink()


def test_one_scrub_finds_and_repairs_all_damage(tmp_path: Path) -> None:
    """The three disks are damaged in turn, so values are lost unless each is repaired before the next."""
    rng = random.Random(5)
    directories = [tmp_path / str(number) for number in range(3)]
    values = {f"{number}": rng.randbytes(3_000_000) for number in range(8)}
    with blockstore.open(directories) as store:
        bucket = store.create_bucket("b", policy="ec(2,1)")
        for name, value in values.items():
            bucket.put(name, value)
    for directory in directories:
        # Reopening seals the open chunks, so all data can be scrubbed.
        with blockstore.open(directories) as store:
            store.bucket("b").put("another", b"")
            damages = itertools.cycle((flip, truncate, zero, misplace, delete))
            for path in fragment_files(directory / "disk"):
                next(damages)(path, rng)
            read_through(store)
            # Repair may be over by now, but the events remain.
            wait_until(
                lambda: (
                    {event.code for event in store.events().events} & {"fragment-damaged", "slot-unreadable"}
                )
            )
            wait_until(lambda: store.status().severity == 0)
            assert {name: store.bucket("b").get(name) for name in values} == values
