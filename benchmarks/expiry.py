"""The CPU time of an expiry pass by the number of objects."""

from __future__ import annotations

import argparse
import tempfile
import time
from collections.abc import Sequence
from typing import NamedTuple
from unittest import mock

import blockstore
from benchmarks.markdown import section, table

N_OBJECTS = 500_000
BATCH_OBJECTS = 1_000
DAY_SECONDS = 86_400.0
SETTLE_SECONDS_MAX = 20.0


def fill(bucket: blockstore.Bucket, prefix: str, n_objects: int) -> None:
    for start in range(0, n_objects, BATCH_OBJECTS):
        with bucket.batch() as batch:
            for number in range(start, min(start + BATCH_OBJECTS, n_objects)):
                batch.put(f"{prefix}{number:012}.log", bytes(100))


def settle(bucket: blockstore.Bucket) -> None:
    """Wait for the compaction that filling the bucket caused, which is no part of a pass."""
    until = time.monotonic() + SETTLE_SECONDS_MAX
    while bucket.facts()["map_keys_to_merge"] and time.monotonic() < until:
        time.sleep(0.2)


def cpu_seconds(bucket: blockstore.Bucket, n_due: int, *, dry_run: bool) -> float:
    started = time.process_time()
    result = bucket.expire(dry_run=dry_run)
    assert result.objects == n_due, result
    return time.process_time() - started


class Measurement(NamedTuple):
    objects: str
    index: str
    seconds: tuple[float, ...]
    """The CPU time of a pass with nothing due, of a dry run and of a pass that deletes every object."""


def measure_bucket(sizes: Sequence[int]) -> list[Measurement]:
    """Fill a new bucket with one prefix for each size, expire them in order, and return a row for each."""
    real_time, rows = time.time, list[Measurement]()

    def three_days_later() -> float:
        return real_time() + 3 * DAY_SECONDS

    with (
        mock.patch("blockstore.daemon.embedded.BACKUP_DELAY_SECONDS", DAY_SECONDS),  # No daily job runs.
        tempfile.TemporaryDirectory() as directory,
        blockstore.open(f"{directory}/store") as store,
    ):
        bucket = store.create_bucket("logs")
        for index, n_objects in enumerate(sizes):
            fill(bucket, f"{index}/", n_objects)
        with mock.patch("time.time", three_days_later):
            for index, n_due in enumerate(sizes):
                # No object has this tag, so the pass examines every object and deletes none.
                bucket.set_rules([blockstore.Expiry(f"{index}/", days=1, tags={"temporary": "yes"})])
                settle(bucket)
                seconds = [cpu_seconds(bucket, 0, dry_run=False)]
                bucket.set_rules([blockstore.Expiry(f"{index}/", days=1)])
                settle(bucket)
                where = "on disk" if bucket.facts()["map_runs"] else "in memory"
                seconds += [cpu_seconds(bucket, n_due, dry_run=dry_run) for dry_run in (True, False)]
                rows.append(Measurement(f"{n_due:,} of {sum(sizes[index:]):,}", where, tuple(seconds)))
    return rows


def measure(n_objects: int = N_OBJECTS) -> str:
    measure_bucket([BATCH_OBJECTS])  # Imports must not count toward the first row.
    results = measure_bucket([n_objects // 10]) + measure_bucket([n_objects // 10, n_objects])
    rows = [[each.objects, each.index, *(f"{s:.2f} s" for s in each.seconds)] for each in results]
    for small in results[:-1]:
        ratios = (f"{a / b:.1f}" for a, b in zip(results[-1].seconds, small.seconds, strict=True))
        rows.append([f"ratio to {small.objects}", small.index, *ratios])
    return section(
        "Expiry",
        """The CPU time of the client and an embedded store together, in one run, with objects of 100 bytes.
        The index of a small bucket has not been written to disk yet, so the largest pass is compared with a
        small one over each kind of index.""",
        table(("objects", "index", "nothing due", "dry run", "pass"), rows),
    )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.expiry", description=__doc__)
    parser.add_argument("--objects", type=int, default=N_OBJECTS, help="the larger number of objects")
    print(measure(parser.parse_args().objects))


if __name__ == "__main__":
    main()
