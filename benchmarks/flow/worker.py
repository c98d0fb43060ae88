"""A client process. It runs by path and uses only the public API, so that it works with any source tree.

The worker prints an empty line when it is idle, and reads `[rounds, seconds]`, the minimum length of the next
phase. It records each operation at its start and its end, so that a killed worker leaves a complete history.
"""

from __future__ import annotations

import asyncio
import json
import logging
import random
import sys
import time
from collections.abc import Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import trio

import blockstore
import blockstore.asyncio
from blockstore import aio
from blockstore.errors import BlockStoreError

BUCKET = "flow"
BATCH_VALUE_BYTES = 64 * 1024
VERSION_BYTES = 8


@dataclass(frozen=True, slots=True)
class WorkerJob:
    location: str
    credentials: str
    api: str
    operation: str
    size_bytes: int
    tasks: list[str]
    overwrites: bool
    history: str


def generate_value(task: str, size_bytes: int) -> bytes:
    """Return version 0 of the task's value."""
    return with_version(random.Random(task).randbytes(size_bytes), 0)


def with_version(value: bytes, version: int) -> bytes:
    return version.to_bytes(VERSION_BYTES) + memoryview(value)[VERSION_BYTES:]


def split_batch(name: str, value: bytes) -> dict[str, bytes]:
    offsets = range(0, len(value), BATCH_VALUE_BYTES)
    return {f"{name}/{offset}": value[offset : offset + BATCH_VALUE_BYTES] for offset in offsets}


class _WrongDataError(Exception):
    """A get returned other bytes than were stored."""


class _TransferTask:
    """A sequence of operations in one thread or task."""

    def __init__(self, job: WorkerJob, task: str) -> None:
        self._job, self._task = job, task
        self._value = generate_value(task, job.size_bytes)
        self._version = 0

    def run_blocking(self, bucket: blockstore.Bucket, n_rounds: int, seconds: float) -> None:
        for name in self._names(n_rounds, seconds):
            with self._recording(name):
                self._check(self._call(bucket, name))

    async def run(self, bucket: aio.Bucket, n_rounds: int, seconds: float) -> None:
        for name in self._names(n_rounds, seconds):
            with self._recording(name):
                self._check(await self._call(bucket, name))

    def _names(self, n_rounds: int, seconds: float) -> Iterator[str]:
        end_version, end = self._version + n_rounds, time.monotonic() + seconds
        while self._version < end_version or time.monotonic() < end:
            if self._version and self._job.operation != "get":
                self._value = with_version(self._value, self._version)
            yield self._task if self._job.overwrites else f"{self._task}/{self._version}"
            self._version += 1

    def _call(self, bucket: blockstore.Bucket | aio.Bucket, name: str) -> Any:
        if self._job.operation == "get":
            return bucket.get(self._task)
        if self._job.operation == "put":
            return bucket.put(name, self._value)
        batch = bucket.batch()
        for key, value in split_batch(name, self._value).items():
            batch.put(key, value)
        return batch.commit()

    def _check(self, response: object) -> None:
        if self._job.operation == "get" and response != self._value:
            raise _WrongDataError(f"WRONG DATA in {self._task}")

    @contextmanager
    def _recording(self, name: str) -> Generator[None]:
        start = time.monotonic()

        def record(**outcome: object) -> None:
            fields = {"task": self._task, "version": self._version, "kind": self._job.operation, "name": name}
            with open(self._job.history, "a") as history:
                history.write(json.dumps({**fields, "start": start, **outcome}) + "\n")

        record(error="The time limit expired.")
        try:
            yield
        except (BlockStoreError, _WrongDataError) as error:
            logging.getLogger("flow").warning("operation_failed name=%s why=%r", name, error)
            record(end=time.monotonic(), error=repr(error)[:160])
        else:
            record(end=time.monotonic(), error="")


def _read_phase() -> tuple[int, float] | None:
    print(flush=True)
    line = sys.stdin.readline()
    return tuple(json.loads(line)) if line else None


def _run_blocking(job: WorkerJob, tasks: list[_TransferTask]) -> None:
    with (
        blockstore.connect(job.location, credentials=job.credentials) as store,
        ThreadPoolExecutor(len(tasks)) as pool,
    ):
        bucket = store.bucket(BUCKET)
        while phase := _read_phase():
            futures = [pool.submit(task.run_blocking, bucket, *phase) for task in tasks[1:]]
            tasks[0].run_blocking(bucket, *phase)
            for future in futures:
                future.result()


async def _run_trio(job: WorkerJob, tasks: list[_TransferTask]) -> None:
    async with aio.connect(job.location, credentials=job.credentials) as store:
        bucket = await store.bucket(BUCKET)
        while phase := await trio.to_thread.run_sync(_read_phase):
            async with trio.open_nursery() as nursery:
                for task in tasks:
                    nursery.start_soon(task.run, bucket, *phase)


async def _run_asyncio(job: WorkerJob, tasks: list[_TransferTask]) -> None:
    async with blockstore.asyncio.connect(job.location, credentials=job.credentials) as store:
        bucket = await store.bucket(BUCKET)
        while phase := await asyncio.to_thread(_read_phase):
            await asyncio.gather(*(task.run(bucket, *phase) for task in tasks))


def main() -> None:
    logging.basicConfig(level="INFO", format="%(asctime)s %(levelname)s %(name)s %(message)s")
    job = WorkerJob(**json.loads(sys.argv[1]))
    logging.getLogger("flow").info("client_started api=%s source=%s", job.api, blockstore.__file__)
    tasks = [_TransferTask(job, task) for task in job.tasks]
    if job.api == "trio":
        trio.run(_run_trio, job, tasks)
    elif job.api == "asyncio":
        asyncio.run(_run_asyncio(job, tasks))
    else:
        _run_blocking(job, tasks)


if __name__ == "__main__":
    main()
