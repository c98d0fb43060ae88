"""The cost meter notices one more sync or round trip in a copy of the source."""

import shutil
from contextlib import closing

import pytest

from benchmarks.cost.limits import Allowance, find_regressions
from benchmarks.cost.meter import MeterFailed, measure
from tests.support.paths import ROOT

PLANTED = """
_put = Bucket.put

async def _slower_put(self, name, data):
    import os
    await _put(self, name, data)
    await self.stat(name)
    with open("planted", "w") as file:
        os.fsync(file.fileno())

Bucket.put = _slower_put
"""


def measure_put(source):
    with closing(measure(source, ["remote"])) as costs:
        name, cost = next(costs)
    assert name == "remote put 4 KiB"
    return cost.totals


def test_planted_sync_and_round_trip_are_counted(tmp_path):
    for package in ("blockstore", "cli"):
        shutil.copytree(ROOT / package, tmp_path / package)
    with (tmp_path / "blockstore/api/bucket.py").open("a") as file:
        file.write(PLANTED)
    old, new = measure_put(ROOT), measure_put(tmp_path)
    assert old["syncs"] >= 3, "the daemons are counted"
    assert (round(new["syncs"] - old["syncs"]), round(new["frames"] - old["frames"])) == (1, 2)
    assert find_regressions("put", old, new, ()) == ["frames", "syncs", "bytecodes"]


def test_broken_source_gives_no_result(tmp_path):
    (tmp_path / "blockstore.py").write_text("raise ImportError")
    with pytest.raises(MeterFailed):
        list(measure(tmp_path, ["open"]))


@pytest.mark.parametrize(
    ("workload", "count", "value", "fails"),
    [
        ("get", "bytecodes", 1029, False), ("get", "bytecodes", 1030, True), ("get", "frames", 3, True),
        ("get", "syncs", 2, True), ("put", "syncs", 3, False), ("put", "syncs", 4, True),
        ("put", "frames", 3, True),
    ],
)  # fmt: skip
def test_allowance_covers_only_its_workload_count_and_amount(workload, count, value, fails):
    old, allowances = (
        {"bytecodes": 1000, "frames": 2, "syncs": 1},
        [Allowance("put", "syncs", 2, "A reason.")],
    )
    assert find_regressions(workload, old, old | {count: value}, allowances) == [count] * fails
