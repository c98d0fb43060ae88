"""Programs that use a mount while its servers are killed. Each accepts an error, but never wrong bytes.

Usage: `crash_workload KIND DIRECTORY STATE_DIR SEED`. A program prints "started", and then "succeeded" or
"failed" for each round. When its input ends, it runs a round that must succeed, and checks its files.

A round may fail only if the server was replaced, and only as docs/reference/mounts.md describes.
"""

from __future__ import annotations

import errno
import mmap
import os
import random
import select
import sqlite3
import sys
from collections import deque
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

FIXED_CONTENT = random.Random(0).randbytes(3 << 20)


class Workload:
    N_LATE_FAILURES = 0
    """The number of rounds that a crash may fail after the one that it interrupts."""

    def __init__(self, directory: Path, seed: int) -> None:
        self.directory, self.rng = directory, random.Random(seed)
        self.expected: dict[Path, bytes] = {}

    def run_round(self, number: int) -> None:
        raise NotImplementedError

    def is_crash_error(self, error: Exception) -> bool:
        if not isinstance(error, OSError):
            return False
        is_from_open = error.filename is not None and error.filename2 is None
        return error.errno == errno.EIO or (error.errno == errno.ESTALE and is_from_open)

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

    def is_crash_error(self, error: Exception) -> bool:
        return False


class Writer(Workload):
    """Writes files in pieces. It ignores errors of `write`, so `close` must repeat them."""

    def __init__(self, directory: Path, seed: int) -> None:
        super().__init__(directory, seed)
        self.write_errors: set[int | None] = set()

    def run_round(self, number: int) -> None:
        path, pieces = self.directory / f"w{number}", list[bytes]()
        file = os.open(path, os.O_WRONLY | os.O_CREAT | self.rng.choice([os.O_TRUNC, os.O_EXCL]))
        try:
            for _ in range(self.rng.randrange(1, 30)):
                pieces.append(self.rng.randbytes(self.rng.choice([10, 5_000, 100_000])))
                try:
                    os.write(file, pieces[-1])
                except OSError as error:
                    self.write_errors.add(error.errno)
                select.select([0], [], [], 0.005)  # keeps data in the buffer for most of the time
        finally:
            os.close(file)
        self.expected[path.rename(path.with_suffix(".done"))] = b"".join(pieces)

    def check(self) -> None:
        assert self.write_errors <= {errno.EIO}
        super().check()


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

    def is_crash_error(self, error: Exception) -> bool:
        return super().is_crash_error(error) or (isinstance(error, OSError) and error.errno == errno.EFAULT)

    def _offer(self, content: bytes) -> int:
        reader, writer = os.pipe()
        os.write(writer, content)
        os.close(writer)
        os.dup2(reader, 100)
        os.close(reader)
        return 100


class Database(Workload):
    N_LATE_FAILURES = 2  # The database and its journal may each report a loss once.

    def __init__(self, directory: Path, seed: int) -> None:
        super().__init__(directory, seed)
        self.committed: set[int] = set()

    def run_round(self, number: int) -> None:
        with closing(sqlite3.connect(self.directory / "db", timeout=20)) as database, database:
            database.execute("CREATE TABLE IF NOT EXISTS t (n, padding)")
            database.executemany("INSERT INTO t VALUES (?, ?)", [(number, bytes(3_000))] * 3)
        self.committed.add(number)

    def is_crash_error(self, error: Exception) -> bool:
        # A failed creation is CANTOPEN, and some failed reads are CORRUPT. `check` detects real damage.
        name = error.sqlite_errorname if isinstance(error, sqlite3.DatabaseError) else ""
        return name.startswith("SQLITE_IOERR") or name in ("SQLITE_CORRUPT", "SQLITE_CANTOPEN")

    def check(self) -> None:
        with closing(sqlite3.connect(self.directory / "db", timeout=20)) as database:
            assert database.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
            counts = dict(database.execute("SELECT n, count(*) FROM t GROUP BY n"))
        assert set(counts.values()) == {3}
        assert self.committed <= counts.keys()


WORKLOADS = {kind.__name__: kind for kind in (Reader, Writer, Appender, Mapper, Database)}


def read_server_pid(state: Path) -> str:
    """Return the PID of the server, or an empty string between two servers."""
    with suppress(FileNotFoundError):
        return (state / "server.pid").read_text()
    return ""


def schedule_rounds(n_final_rounds: int) -> Iterator[object]:
    """Yield once for each round until the input ends, and then for each final round."""
    while not select.select([0], [], [], 0.005)[0]:
        yield None
    yield from range(n_final_rounds)


def main() -> None:
    kind, directory, state, seed = sys.argv[1:]
    workload = WORKLOADS[kind](Path(directory), int(seed))
    print("started", flush=True)
    n_affected_rounds = 1 + workload.N_LATE_FAILURES
    servers = deque[str](maxlen=n_affected_rounds)  # at the start of the latest rounds
    for number, _ in enumerate(schedule_rounds(n_affected_rounds)):
        servers.append(read_server_pid(Path(state)))
        try:
            workload.run_round(number)
        except (OSError, sqlite3.DatabaseError) as error:
            was_replaced = not servers[0] or servers[0] != read_server_pid(Path(state))
            print(kind, repr(error), f"{was_replaced=}", file=sys.stderr)
            if not (was_replaced and workload.is_crash_error(error)):
                raise
            print("failed", flush=True)
        else:
            print("succeeded", flush=True)
    workload.check()


if __name__ == "__main__":
    main()
