"""The CPU time of an expiry pass by the number of objects."""

from __future__ import annotations

import argparse
import tempfile
import time
from collections.abc import Callable
from unittest import mock

import blockstore
from benchmarks.markdown import section, table

SIZES = (50_000, 500_000)
BATCH_OBJECTS = 1_000
STEPS = ("dry run", "pass", "undo")


def cpu_seconds(step: Callable[[], int], n_expected: int) -> float:
    """Return the process's CPU time for a step, which returns the number of objects that it handled."""
    started = time.process_time()
    n_objects = step()
    assert n_objects == n_expected, (n_objects, n_expected)
    return time.process_time() - started


def measure_size(n_objects: int) -> list[float]:
    """Return the CPU seconds of each step in a new embedded store."""
    real_time = time.time

    def three_days_later() -> float:
        return real_time() + 3 * 86_400

    with (
        mock.patch("blockstore.daemon.embedded.BACKUP_DELAY_SECONDS", 86_400.0),  # No daily job interferes.
        tempfile.TemporaryDirectory() as directory,
        blockstore.open(f"{directory}/store") as store,
    ):
        bucket = store.create_bucket("logs")
        for start in range(0, n_objects, BATCH_OBJECTS):
            with bucket.batch() as batch:
                for number in range(start, min(start + BATCH_OBJECTS, n_objects)):
                    batch.put(f"tmp/{number:012}.log", bytes(100))
        bucket.set_rules([blockstore.Expiry("tmp/", days=1)])
        with mock.patch("time.time", three_days_later):
            return [
                cpu_seconds(lambda: bucket.expire(dry_run=True).objects, n_objects),
                cpu_seconds(lambda: bucket.expire().objects, n_objects),
                cpu_seconds(lambda: bucket.undo_expiry().objects, n_objects),
            ]


def measure(sizes: tuple[int, int] = SIZES) -> str:
    measure_size(BATCH_OBJECTS)  # Imports must not count toward the smaller size.
    small, large = (measure_size(n_objects) for n_objects in sizes)
    rows = [
        (step, f"{few:.2f} s", f"{many:.2f} s", f"{many / few:.1f}")
        for step, few, many in zip(STEPS, small, large, strict=True)
    ]
    return section(
        "Expiry",
        """The CPU time of the client and an embedded store together, in one run for each size. Every object
        has 100 bytes and is due.""",
        table(("step", *(f"{n_objects:,} objects" for n_objects in sizes), "ratio"), rows),
    )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.expiry", description=__doc__)
    parser.add_argument("--objects", type=int, default=SIZES[1], help="the larger number of objects")
    n_objects = parser.parse_args().objects
    print(measure((n_objects // 10, n_objects)))


if __name__ == "__main__":
    main()
