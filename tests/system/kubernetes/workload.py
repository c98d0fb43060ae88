"""A program for pods, which reads or writes a volume until it receives SIGUSR1. Any error ends it.

    write DIRECTORY          Append to a file that stays open and is never flushed, and create small files.
    read FILE                Read a file through one descriptor, past the kernel's cache.
    create FILE              Create the file for `read`.
    verify DIRECTORY ROUNDS  Check every byte that `write` has written in that many rounds.

`write` and `read` print the number of each completed round. The test passes this file to `python3 -c`.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

BLOCK_BYTES = 10_001
"""Not a multiple of the page size, so that writes end inside pages."""
BLOCKS_TO_READ = 100
ROUND_SECONDS = 0.2


def block(label: str, number: int) -> bytes:
    return hashlib.shake_128(f"{label} {number}".encode()).digest(BLOCK_BYTES)


def rounds() -> Iterator[int]:
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
    number = 0
    while not signal.sigtimedwait([signal.SIGUSR1], ROUND_SECONDS):
        yield number
        number += 1
        print(number, flush=True)


def write(folder: Path) -> None:
    folder.mkdir()
    os.chdir(folder)
    with open("growing", "x+b", buffering=0) as growing, open("idle", "xb", buffering=0) as idle:
        fcntl.flock(growing, fcntl.LOCK_EX)
        assert idle.write(block(folder.name, -1)) == BLOCK_BYTES
        for number in rounds():
            assert growing.write(block(folder.name, number)) == BLOCK_BYTES
            earlier = number // 2
            assert os.pread(growing.fileno(), BLOCK_BYTES, earlier * BLOCK_BYTES) == block(
                folder.name, earlier
            )
            Path("temporary").write_bytes(block(f"small {folder.name}", number))
            os.rename("temporary", f"small-{number}")


def verify(folder: Path, count: int) -> None:
    expected = {f"small-{number}": block(f"small {folder.name}", number) for number in range(count)}
    expected["growing"] = b"".join(block(folder.name, number) for number in range(count))
    expected["idle"] = block(folder.name, -1)
    assert not (difference := set(os.listdir(folder)) ^ set(expected)), difference
    for name, content in expected.items():
        assert (folder / name).read_bytes() == content, name


def create(path: Path) -> None:
    path.write_bytes(b"".join(block(path.name, number) for number in range(BLOCKS_TO_READ)))


def read(path: Path) -> None:
    file, folder = os.open(path, os.O_RDONLY), os.open(path.parent, os.O_RDONLY)
    for number in rounds():
        index = number % BLOCKS_TO_READ
        os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)
        assert os.pread(file, BLOCK_BYTES, index * BLOCK_BYTES) == block(path.name, index)
        assert path.name in os.listdir(folder)


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["write", folder]:
            write(Path(folder))
        case ["read", path]:
            read(Path(path))
        case ["create", path]:
            create(Path(path))
        case ["verify", folder, count]:
            verify(Path(folder), int(count))
        case _:
            sys.exit(__doc__)
