"""The users of a training job: checkpoints on two mounts, and a reader of `dataset()`."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import blockstore
from blockstore.ids import KiB
from chaos.endurance.gateways import MOUNTS
from chaos.endurance.programs import BLOCKSTORE, run_program
from chaos.endurance.users.base import EnduranceUser, SeededValue, check

N_CHECKPOINTS = 3
BATCH_SAMPLES = 32


class CheckpointUser(EnduranceUser):
    """Each mount writes a shard into one directory, which is then renamed. The other mount reads it."""

    def prepare(self) -> None:
        self._mounts = [self.settings.directory / "mnt" / name for name in MOUNTS]
        self._checkpoints: dict[str, list[SeededValue]] = {}

    def step(self) -> float:
        name, size = f"step-{self.counters.n_steps:.0f}", self.settings.profile.disk_mib * 2 * KiB
        shards = self._checkpoints[name] = [self.draw_value(size, 2 * size) for _ in self._mounts]
        leader = self.rng.choice(self._mounts)
        (leader / "next").mkdir()
        with ThreadPoolExecutor() as pool:
            paths = [mount / "next" / mount.name for mount in self._mounts]
            list(pool.map(Path.write_bytes, paths, [shard.generate() for shard in shards]))
        (leader / "next").rename(leader / name)
        if len(self._checkpoints) > N_CHECKPOINTS:
            oldest = next(iter(self._checkpoints))
            self._check(oldest)
            shutil.rmtree(self.rng.choice(self._mounts) / oldest)
            self.counters.live_bytes -= sum(shard.size for shard in self._checkpoints.pop(oldest))
        return 20.0

    def verify(self) -> None:
        for mount in self._mounts:
            check(set(os.listdir(mount)) == set(self._checkpoints), f"{mount.name} lists the wrong names.")
        for name in self._checkpoints:
            self._check(name)
        run_program(*self.settings.source, *BLOCKSTORE, "fs", "check", self.name)

    def _check(self, name: str) -> None:
        for writer, reader, shard in zip(
            self._mounts, self._mounts[::-1], self._checkpoints[name], strict=True
        ):
            path = reader / name / writer.name
            check(path.read_bytes() == shard.generate(), f"{path} has the wrong content.")


class DatasetUser(EnduranceUser):
    """Reads each epoch from a new snapshot, while it overwrites samples in the bucket."""

    def prepare(self) -> None:
        self._bucket = self.stack.enter_context(blockstore.connect()).bucket(self.name)
        self._samples: dict[str, SeededValue] = {}
        for group in range(self.settings.profile.disk_mib // BATCH_SAMPLES):
            self._write([f"{group}/{number}" for number in range(BATCH_SAMPLES)])
        self._epoch = self._read_epoch()

    def step(self) -> float:
        if not next(self._epoch, 0):
            self._epoch = self._read_epoch()
        self._write(self.rng.sample(list(self._samples), 4))
        return 1.0

    def stop(self) -> None:
        list(self._epoch)

    def verify(self) -> None:
        list(self._read_epoch())

    def _write(self, names: list[str]) -> None:
        with self._bucket.batch() as batch:
            for name in names:
                if name in self._samples:
                    self.counters.live_bytes -= self._samples[name].size
                self._samples[name] = self.draw_value(KiB, 30 * KiB)
                batch.put(name, self._samples[name].generate())

    def _read_epoch(self) -> Iterator[int]:
        """Check that each sample arrives once. Yield the count after each batch."""
        unread, snapshot = dict(self._samples), self._bucket.snapshot("epoch")
        for count, (name, data) in enumerate(snapshot.dataset(seed=self.rng.getrandbits(30)), start=1):
            check(data == unread.pop(name).generate(), f"{name} has the wrong content.")
            if count % BATCH_SAMPLES == 0:
                yield count
        check(not unread, f"An epoch lacks {len(unread)} samples.")
        self._bucket.delete_snapshot("epoch")
