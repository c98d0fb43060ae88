"""A locked bucket regains its guard after a recovery from a copy of the state that precedes the lock."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from blockstore.codec.files import raft_file
from blockstore.codec.files.control_record import decode_snapshot
from blockstore.codec.messages import GUARD_LOCKED
from blockstore.control.state.machine import ControlState
from blockstore.control.state.views import Views
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.daemon.setup import metadata_copies
from blockstore.errors import ObjectLocked
from tests.integration.processes.test_mirror_job import connect
from tests.integration.processes.test_recover import recover
from tests.support.waiting import wait_until


def read_guard(directory: Path, name: str) -> int | None:
    """Return the bucket's guard in the node's copy of the state, or None if the copy lacks the bucket."""
    for path in directory.rglob(metadata_copies.NAME):
        state = ControlState()
        state.restore(decode_snapshot(raft_file.decode_snapshot(path.read_bytes()).data))
        if (record := Views(state).volume_by_name(name)) is not None:
            return Views(state).guard(record.volume)
    return None


def test_recovery_keeps_or_rewrites_guards(tmp_path: Path) -> None:
    with LocalCluster.create(tmp_path / "c", 1) as cluster:
        directory = cluster.nodes[0].directory
        with connect(cluster) as store:
            late, early = store.create_bucket("late"), store.create_bucket("early")
            late.put("a", b"1")
            early.set_lock("compliance", 1)
            early.put("a", b"2")
            wait_until(lambda: read_guard(directory, "early") == GUARD_LOCKED)
            copies = {path: path.read_bytes() for path in directory.rglob(metadata_copies.NAME)}
            late.set_lock("compliance", 1)
            late.put("a", b"2")
        cluster.nodes[0].kill()
        shutil.rmtree(directory / "control")
        for path, data in copies.items():
            path.write_bytes(data)
        recover(directory)
        cluster.start()
        wait_until(lambda: read_guard(directory, "late") == GUARD_LOCKED)  # No client has used the bucket.
        with connect(cluster) as store:
            for name in ("early", "late"):
                with pytest.raises(ObjectLocked):
                    store.delete_bucket(name)
                assert store.bucket(name).get("a") == b"2"
