"""Several processes write to one embedded store while the serving process is killed at random times.

    python -m tests.support.processes.sharing --kills 100 --seed 7

Each put uses `if_absent`, so a put that is applied twice fails. Every acknowledged object must exist at the
end.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import random
import shutil
import signal
import tempfile
import time
import traceback
from multiprocessing.process import BaseProcess
from pathlib import Path
from statistics import median

import blockstore
from blockstore.runtime.disk.directory_lock import find_holder
from tests.support.waiting import wait_until

KINDS = ("fork", "spawn")
LARGE_BYTES = 200_000
"""Values above 128 KiB bypass the owner."""


def value_of(name: str) -> bytes:
    number = int(name.partition("-")[2])
    return name.encode() * (LARGE_BYTES // len(name) if number % 20 == 0 else 1)


def write(bucket: blockstore.Bucket, notes: Path) -> None:
    """Put and read objects until the file `stop` exists. Write any traceback to a file beside `notes`."""
    written: list[str] = []
    try:
        with notes.open("ab", buffering=0) as noted:
            number = 0
            while not notes.with_name("stop").exists():
                number += 1
                name = f"{notes.stem}-{number}"
                began = time.monotonic()
                bucket.put(name, value_of(name), if_absent=True)
                noted.write(f"{name} {time.monotonic() - began:.4f}\n".encode())
                written.append(name)
                sample = random.choice(written)
                assert bucket.get(sample) == value_of(sample), sample
    except BaseException:
        notes.with_suffix(".error").write_text(traceback.format_exc())


class WriterProcesses:
    """Four writer processes, alternately forked and spawned.

    This process also has the store open. If it is the server, it closes and reopens the store to hand over.
    """

    def __init__(self, directory: Path, notes: Path, seed: int) -> None:
        self.directory, self.notes, self.rng = directory, notes, random.Random(seed)
        self.store = blockstore.open(directory)
        self.store.create_bucket("b")
        self.running: dict[int, BaseProcess] = {}
        self.n_begun = 0
        for _ in range(4):
            self.begin()

    def begin(self) -> None:
        context = multiprocessing.get_context(KINDS[self.n_begun % 2])
        notes = self.notes / f"{self.n_begun}.txt"
        self.n_begun += 1
        process = context.Process(target=write, args=(self.store.bucket("b"), notes))
        process.start()
        assert process.pid is not None
        self.running[process.pid] = process
        wait_until(lambda: (notes.exists() and notes.stat().st_size > 0) or self.errors() != "")

    def holder(self) -> int:
        return find_holder(self.directory / "control")

    def kill_server(self) -> None:
        if self.holder() == os.getpid():
            self.store.close()
            wait_until(lambda: self.holder() in self.running)
            self.store = blockstore.open(self.directory)
        wait_until(lambda: self.holder() in self.running or self.holder() == os.getpid())
        time.sleep(self.rng.random() * 0.4)  # kill at a random time
        killed = self.running.pop(self.holder(), None)
        if killed is not None:
            assert killed.pid is not None
            os.kill(killed.pid, signal.SIGKILL)
            killed.join()
            self.begin()

    def errors(self) -> str:
        return "\n".join(path.read_text() for path in sorted(self.notes.glob("*.error")))

    def finish(self) -> list[float]:
        """Stop the writers, check that no put was lost, and return the put durations, longest first."""
        (self.notes / "stop").touch()
        for process in self.running.values():
            process.join(60)
        assert not self.errors(), self.errors()
        lines = [line.split() for path in self.notes.glob("*.txt") for line in path.read_text().splitlines()]
        names = [name for name, _ in lines]
        bucket = self.store.bucket("b")
        assert bucket.read_many(names) == [value_of(name) for name in names]
        unknown = {entry.name for entry in bucket.list()} - set(names)
        assert len(unknown) <= self.n_begun, "only what a killed process had under way may be there as well"
        self.store.close()
        return sorted((float(seconds) for _, seconds in lines), reverse=True)


def run(directory: Path, n_kills: int, seed: int) -> str:
    notes = directory / "notes"
    notes.mkdir()
    writers = WriterProcesses(directory / "store", notes, seed)
    try:
        n_done = 0
        while n_done < n_kills:
            before = writers.n_begun
            writers.kill_server()
            n_done += writers.n_begun - before
            assert not writers.errors(), writers.errors()
        seconds = writers.finish()
    finally:
        for process in writers.running.values():
            process.kill()
            process.join()
    hit = seconds[: 3 * n_kills]  # each kill interrupts the puts of three other writers
    n_late = sum(duration > 0.5 for duration in seconds)
    return (
        f"{n_kills} killed, {len(seconds)} puts; of the {len(hit)} that it hit, half took "
        f"{median(hit):.2f} s or less, {n_late} more than 0.5 s, the longest {hit[0]:.2f} s"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kills", type=int, default=100)
    parser.add_argument("--seed", type=int, default=random.randrange(10**6))
    args = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="sharing-"))
    print(f"seed {args.seed}, in {directory}", flush=True)
    print(run(directory, args.kills, args.seed))
    shutil.rmtree(directory)


if __name__ == "__main__":
    main()
