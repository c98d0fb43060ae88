"""Programs that use a mount while its servers are killed. Each accepts an error, but never wrong bytes.

Usage: `crash_workload KIND DIRECTORY SEED`. A program prints a line when it has started, and works until its
input ends. Then it checks its files, and prints how many rounds succeeded and failed.
"""

from __future__ import annotations

import errno
import mmap
import os
import random
import select
import sqlite3
import sys
from contextlib import closing, suppress
from pathlib import Path

FIXED_CONTENT = random.Random(0).randbytes(3 << 20)
SPARE_ROUNDS = 3
"""The rounds that a program may add if none has succeeded. On a slow machine, a kill can hit every round."""


class Workload:
    def __init__(self, directory: Path, seed: int) -> None:
        self.directory, self.rng = directory, random.Random(seed)
        self.expected: dict[Path, bytes] = {}

    def run_round(self, number: int) -> None:
        raise NotImplementedError

    def check(self) -> None:
        for path, content in self.expected.items():
            assert path.read_bytes() == content, path


class Reader(Workload):
    """Reads one open file, and lists and opens others."""

    def __init__(self, directory: Path, seed: int) -> None:
        super().__init__(directory, seed)
        self.file = os.open(directory / "fixed", os.O_RDONLY | os.O_DIRECT)

    def run_round(self, number: int) -> None:
        start = self.rng.randrange(700) * 4096
        assert os.pread(self.file, 65_536, start) == FIXED_CONTENT[start : start + 65_536]
        assert self.directory / "fixed" in list(self.directory.iterdir())
        with open(self.directory / "fixed", "rb") as file:
            assert file.read(100) == FIXED_CONTENT[:100]


class Writer(Workload):
    """Writes files in pieces. It ignores errors of `write`, so `close` must repeat them."""

    def run_round(self, number: int) -> None:
        path, pieces = self.directory / f"w{number}", list[bytes]()
        file = os.open(path, os.O_WRONLY | os.O_CREAT | self.rng.choice([os.O_TRUNC, os.O_EXCL]))
        try:
            for _ in range(self.rng.randrange(1, 30)):
                pieces.append(self.rng.randbytes(self.rng.choice([10, 5_000, 100_000])))
                with suppress(OSError):
                    os.write(file, pieces[-1])
                select.select([0], [], [], 0.005)  # keeps data in the buffer for most of the time
        finally:
            os.close(file)
        self.expected[path.rename(path.with_suffix(".done"))] = b"".join(pieces)


class Appender(Workload):
    def __init__(self, directory: Path, seed: int) -> None:
        super().__init__(directory, seed)
        self.synced: list[int] = []

    def run_round(self, number: int) -> None:
        records = range(number * 5, number * 5 + 5)
        with open(self.directory / "log", "ab", buffering=0) as file:
            for record in records:
                file.write(b"%d\n" % record)
        self.synced += records

    def check(self) -> None:
        records = list(map(int, (self.directory / "log").read_bytes().split()))
        assert records == sorted(set(records))
        assert set(self.synced) <= set(records)


class Mapper(Workload):
    def run_round(self, number: int) -> None:
        path, content = self.directory / f"m{number}", self.rng.randbytes(20_000)
        with open(path, "w+b") as file:
            file.write(bytes(len(content)))
            file.flush()
            os.fsync(file)
            with mmap.mmap(file.fileno(), 0) as mapping:
                os.readv(self._offer(content), [mapping])  # a failed page fault is EFAULT instead of SIGBUS
                mapping.flush()
        self.expected[path] = content

    def _offer(self, content: bytes) -> int:
        reader, writer = os.pipe()
        os.write(writer, content)
        os.close(writer)
        os.dup2(reader, 100)
        os.close(reader)
        return 100


class Database(Workload):
    def __init__(self, directory: Path, seed: int) -> None:
        super().__init__(directory, seed)
        self.committed: set[int] = set()

    def run_round(self, number: int) -> None:
        with closing(sqlite3.connect(self.directory / "db", timeout=20)) as database, database:
            database.execute("CREATE TABLE IF NOT EXISTS t (n, padding)")
            database.executemany("INSERT INTO t VALUES (?, ?)", [(number, bytes(3_000))] * 3)
        self.committed.add(number)

    def check(self) -> None:
        for number in (-1, -2):  # the database and its journal may each report the last loss once
            with suppress(sqlite3.OperationalError):
                self.run_round(number)
        with closing(sqlite3.connect(self.directory / "db", timeout=20)) as database:
            assert database.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
            counts = dict(database.execute("SELECT n, count(*) FROM t GROUP BY n"))
        assert set(counts.values()) == {3}
        assert self.committed <= counts.keys()


WORKLOADS = {kind.__name__: kind for kind in (Reader, Writer, Appender, Mapper, Database)}


def is_crash_error(error: OSError | sqlite3.DatabaseError) -> bool:
    """SQLite reports some failed reads as corruption. `Database.check` detects real damage."""
    if isinstance(error, OSError):
        return error.errno in (errno.EIO, errno.ESTALE, errno.EFAULT)
    return isinstance(error, sqlite3.OperationalError) or error.sqlite_errorname == "SQLITE_CORRUPT"


def main() -> None:
    workload = WORKLOADS[sys.argv[1]](Path(sys.argv[2]), int(sys.argv[3]))
    print(flush=True)
    n_rounds = n_errors = 0
    spare_rounds = iter(range(SPARE_ROUNDS, 0, -1))
    while not select.select([0], [], [], 0.005)[0] or (n_errors == n_rounds and next(spare_rounds, 0)):
        n_rounds += 1
        try:
            workload.run_round(n_rounds)
        except (OSError, sqlite3.DatabaseError) as error:
            if not is_crash_error(error):
                raise
            print(sys.argv[1], repr(error), file=sys.stderr)
            n_errors += 1
    workload.check()
    print(n_rounds - n_errors, n_errors)


if __name__ == "__main__":
    main()
