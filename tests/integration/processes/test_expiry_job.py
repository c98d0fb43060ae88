"""The daily expiry job on real daemons and in an embedded store, with shifted wall clocks."""

from __future__ import annotations

import os
import time
from pathlib import Path

import pytest

import blockstore
from blockstore.codec.messages import ExpiryRun, ExpiryState
from blockstore.daemon.local_cluster import LocalCluster, LocalNode
from blockstore.expiry.control_requests import _fetch_states
from blockstore.ids import VolumeId
from blockstore_cli.dev import wait_until_settled
from tests.support.waiting import wait_for, wait_until

DAY = 86_400
SHIFT = """
import os, sys, time
right = time.time
time.time = lambda: right() + float(os.readlink(os.environ["CLOCK_SHIFT"]))
if "start" in sys.orig_argv:
    from blockstore.daemon.schedulers import expiry
    expiry_scheduler.POLL_SECONDS = expiry_scheduler.STALL_SECONDS = 0.2
"""
"""A `sitecustomize` module that shifts the wall clock by the seconds that a symbolic link names."""


class ShiftedClocks:
    """The clocks of other processes. Day 0 starts at the next noon UTC, far from any midnight."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        (directory / "sitecustomize.py").write_text(SHIFT)
        self._directory, now = directory, time.time()
        self._to_noon = (DAY / 2 - now) % DAY
        self._first_day = (now + self._to_noon) // DAY

    def environment(self, node: int) -> dict[str, str]:
        self.set(0, node)
        path = os.pathsep.join([str(self._directory), *filter(None, [os.environ.get("PYTHONPATH")])])
        return {"PYTHONPATH": path, "CLOCK_SHIFT": str(self._directory / str(node))}

    def set(self, day: int, *nodes: int) -> float:
        shift = self._to_noon + day * DAY
        for node in nodes:
            (self._directory / "next").symlink_to(str(shift))
            (self._directory / "next").replace(self._directory / str(node))
        return shift

    def wait_for_pass(self, store: blockstore.Store, day: int) -> ExpiryRun:
        """Wait for a successful pass on that day or later, check its day, and return it."""

        def is_done(run: ExpiryRun | None) -> bool:
            return run is not None and run.outcome == "done" and run.time // DAY >= self._first_day + day

        run = wait_for(lambda: fetch_states(store)[0].last_run, is_done)
        assert run.time // DAY == self._first_day + day
        return run


def fetch_states(store: blockstore.Store) -> tuple[ExpiryState, ...]:
    return store._bridge.run(lambda opened: _fetch_states(opened._cluster, VolumeId(0), 30))


def list_names(bucket: blockstore.Bucket) -> list[str]:
    return [info.name for info in bucket.list()]


def test_job_ignores_a_wrong_clock_and_follows_the_leader(tmp_path: Path) -> None:
    clocks = ShiftedClocks(tmp_path / "clocks")
    with pytest.MonkeyPatch.context() as patch:
        spawn = LocalNode.spawn

        def spawn_with_clock(node: LocalNode) -> None:
            node.wrapper = ("env", *(f"{k}={v}" for k, v in clocks.environment(node.node).items()))
            spawn(node)

        patch.setattr(LocalNode, "spawn", spawn_with_clock)
        cluster = LocalCluster.create(tmp_path / "lab", 3)
    with cluster, blockstore.connect(cluster.location, credentials=cluster.credentials) as store:
        wait_until_settled(cluster)
        bucket = store.create_bucket("logs")
        bucket.put("tmp/a", b"12")
        bucket.put("keep", b"1")
        bucket.set_rules([blockstore.Expiry(prefix="tmp/", days=3)])

        leader = wait_until(lambda: store.status().leader)
        others = {1, 2, 3} - {leader}
        clocks.set(400, leader)
        clocks.set(1, *others)
        assert clocks.wait_for_pass(store, 1).n_objects == 0
        assert list_names(bucket) == ["keep", "tmp/a"]

        cluster.nodes[leader - 1].kill()
        clocks.set(6, *others)
        clocks.wait_for_pass(store, 6)
        assert list_names(bucket) == ["keep"]
        assert bucket.undo_expiry(dry_run=True).objects == 1

        bucket.set_rules([])
        assert bucket.snapshots()
        clocks.set(9, *others)
        wait_for(lambda: fetch_states(store), lambda states: not states)
        assert not bucket.snapshots()


def test_embedded_store_runs_the_job_while_open(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    clocks, real_time = ShiftedClocks(tmp_path / "clocks"), time.time
    shift = clocks.set(0, 1)
    for name, value in clocks.environment(1).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(time, "time", lambda: real_time() + shift)
    monkeypatch.setattr("blockstore.daemon.embedded.BACKUP_DELAY_SECONDS", 0.0)
    monkeypatch.setattr("blockstore.daemon.schedulers.expiry.POLL_SECONDS", 0.1)
    with blockstore.open(tmp_path / "store") as store:
        bucket = store.create_bucket("logs")
        bucket.put("tmp/a", b"12")
        bucket.set_rules([blockstore.Expiry(prefix="tmp/", days=3)])
        shift = clocks.set(6, 1)
        run = clocks.wait_for_pass(store, 6)
        assert (run.n_objects, run.n_bytes, list_names(bucket)) == (1, 2, [])
        assert not [fact for fact in store.status().facts if fact.code.startswith("expiry-")]
