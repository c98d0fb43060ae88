"""The audit trail and the rotation of credentials and node keys, on real daemons."""

from __future__ import annotations

import shutil
import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path

import pytest

import blockstore
from blockstore.codec.credential import read_bundle
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.errors import PermissionDenied, PreconditionFailed, Unavailable
from tests.support.command_line import CommandRunner, command  # noqa: F401
from tests.support.processes.release import released
from tests.support.waiting import LIMIT_SECONDS, wait_until

RELEASED_CLIENT = """
import blockstore
with blockstore.open() as store:
    device = store.create_block_device("old-client", 1 << 20)
    device.snapshot("empty")
    device.write(0, b"x" * 4096)
    device.rollback("empty")
    device.delete_snapshot("empty")
"""


def is_rejected(store: blockstore.Store) -> bool:
    try:
        store.buckets()
    except PermissionDenied:
        return True
    return False


def test_who_deleted_the_snapshot(configured: LocalCluster, command: CommandRunner, tmp_path: Path) -> None:  # noqa: F811
    command("credential", "create", "ann", "--role", "write", "--out", tmp_path / "ann.pem")
    with blockstore.connect(configured.location, credentials=tmp_path / "ann.pem") as store:
        bucket = store.create_bucket("photos")
        bucket.put("a\n\x1b[2Jb", b"x")
        bucket.snapshot("monday")
        command("bucket", "log-deletes", "photos", "on")
        bucket.delete("a\n\x1b[2Jb")
        bucket.delete_snapshot("monday")
        owner = configured.nodes[
            next(view.owner for view in store.status().volumes if view.name == "photos") - 1
        ]
        owner.kill()
        owner.start()
        bucket.put("after", b"x")
        store.delete_bucket("photos")
    events = command("cluster", "events", "--credential", "ann", "--volume", "photos", "--json").lines()
    assert [(event["code"], event["subject"]) for event in events] == [
        ("object-deleted", "a\n\x1b[2Jb"), ("snapshot-deleted", "monday"), ("volume-deleted", None),
    ]  # fmt: skip
    first = datetime.fromtimestamp(events[0]["when"], UTC).isoformat(timespec="seconds")
    assert command("cluster", "events", "--credential", "ann", "--since", first, "--json").lines() == events
    for option in (("--since", "2999-01-01"), ("--volume", "unknown")):
        nothing = command("cluster", "events", *option)
        assert not nothing.out
        assert "No events" in nothing.err
    command("cluster", "events", "--since", "soon", code=64)
    lines = command("cluster", "events").out.splitlines()
    assert all(line.isprintable() for line in lines)
    assert sum("volume-deleted" in line for line in lines) == 1
    assert "\x1b" not in owner.log.read_text()


def test_a_released_client_is_audited(configured: LocalCluster, command) -> None:  # noqa: F811
    subprocess.run([*released("5685fc84"), sys.executable, "-c", RELEASED_CLIENT], check=True)
    events = command("cluster", "events", "--volume", "old-client", "--json").lines()
    assert [(event["code"], event["credential"]) for event in events] == [
        ("restored", "admin"), ("snapshot-deleted", "admin"),
    ]  # fmt: skip


def test_overlap_ends_on_open_connections(configured: LocalCluster, command, tmp_path: Path) -> None:  # noqa: F811
    old, new, newer = (tmp_path / f"{name}.pem" for name in ("old", "new", "newer"))
    command("credential", "create", "app", "--role", "edit", "--out", old)
    with blockstore.connect(configured.location, credentials=old) as store:
        rotated = command("credential", "rotate", "app", "--overlap", "1h", "--out", new, "--json").json()
        assert (rotated["role"], rotated["fingerprint"]) == ("edit", read_bundle(str(new)).fingerprint)
        store.create_bucket("during-overlap").put("a", b"x")
        command("credential", "rotate", "app", "--overlap", "1s", "--out", newer)
        wait_until(lambda: is_rejected(store))
    with blockstore.connect(configured.location, credentials=newer) as store:
        assert store.bucket("during-overlap").get("a") == b"x"


def test_only_admin_and_only_node_rotate(command, tmp_path: Path) -> None:  # noqa: F811
    with LocalCluster.create(tmp_path / "lab", 1) as cluster:
        (node,), new = cluster.nodes, tmp_path / "new.pem"
        rotate = ("--store", cluster.location, "--credentials", cluster.credentials, "credential", "rotate")
        command(*rotate, "admin", "--overlap", "0", "--yes", "--out", tmp_path / "missing/a.pem", code=64)
        with blockstore.connect(cluster.location, credentials=cluster.credentials) as store:
            assert not store.audit_trail().events
            command(*rotate, "admin", "--overlap", "0s", "--yes", "--out", new)
            wait_until(lambda: is_rejected(store))
        with blockstore.connect(cluster.location, credentials=new) as store:
            bucket = store.create_bucket("b")
            bucket.put("a", b"x")
            command("node", "rotate-key", node.directory, "--credentials", new)
            node.stop()
            node.start()
            bucket.put("b", b"y")  # The client knows only the node's previous certificate.


def test_node_keys_rotate_around_an_offline_peer(configured: LocalCluster, tmp_path: Path) -> None:
    first, second, third = configured.nodes
    with blockstore.connect(configured.location, credentials=configured.credentials) as store:
        store.create_bucket("kept").put("a", b"x")
        stolen, old_bus_key = tmp_path / "node.pem", (first.directory / "bus.key").read_bytes()
        stolen.touch(0o600)
        stolen.write_bytes((first.directory / "node.pem").read_bytes())
        third.stop()
        with pytest.raises(Unavailable):
            store.rotate_node_key(first.directory, timeout=1)
        assert not (first.directory / "node.pem.ready").exists()
        third.start()
        fingerprints = [store.rotate_node_key(node.directory) for node in (first, second)]
    for node in (third, first, second):
        node.kill()
    for node in (first, third):  # The third node missed the switch, and both are needed for a quorum.
        node.start()
    with blockstore.connect(
        configured.location, credentials=configured.credentials, timeout=LIMIT_SECONDS
    ) as store:
        store.set_schedule("kept", "daily=1")
        second.start()
        wait_until(lambda: sum("put into use" in event.text for event in store.audit_trail().events) == 2)
        store.bucket("kept").put("b", b"y")
        assert store.bucket("kept").get("a") == b"x"
    assert [
        read_bundle(str(node.directory / "node.pem")).fingerprint for node in (first, second)
    ] == fingerprints
    assert (first.directory / "bus.key").read_bytes() != old_bus_key
    with (
        pytest.raises(PermissionDenied),
        blockstore.connect(configured.location, credentials=stolen) as store,
    ):
        store.buckets()


def test_all_nodes_rotate_and_restart_together(tmp_path: Path) -> None:
    with LocalCluster.create(tmp_path / "lab", 3) as cluster:
        # In the second round, only a bare quorum starts at first, and the last node misses their switch.
        for n_rounds, n_first in ((1, 3), (2, 2)):
            with blockstore.connect(cluster.location, credentials=cluster.credentials) as store:
                store.create_bucket(f"round-{n_rounds}").put("a", b"x")
                fingerprints = [store.rotate_node_key(node.directory) for node in cluster.nodes]
                with pytest.raises(PreconditionFailed):
                    store.rotate_node_key(cluster.nodes[0].directory)
            for node in cluster.nodes:
                node.kill()
            for group in (cluster.nodes[:n_first], cluster.nodes[n_first:]):
                for node in group:
                    node.spawn()
                for node in group:
                    node.wait_ready()
                    wait_until(lambda node=node: not any(node.directory.glob("*.old")))
            installed = [read_bundle(str(node.directory / "node.pem")).fingerprint for node in cluster.nodes]
            assert installed == fingerprints
            with blockstore.connect(
                cluster.location, credentials=cluster.credentials, timeout=LIMIT_SECONDS
            ) as store:
                wait_until(lambda n=3 * n_rounds, store=store: count_switches(store) == n)
                store.bucket("round-1").put("b", b"y")
                assert store.bucket("round-1").get("a") == b"x"


def test_rotating_a_copy_locks_no_node_out(tmp_path: Path) -> None:
    with LocalCluster.create(tmp_path / "lab", 3) as cluster:
        directories = [node.directory for node in cluster.nodes]
        original = [read_bundle(str(path / "node.pem")).fingerprint for path in directories]
        with blockstore.connect(cluster.location, credentials=cluster.credentials) as store:
            store.create_bucket("kept").put("a", b"x")
            fingerprints = []
            for n, path in enumerate(directories):
                copy = tmp_path / f"copy-{n}"
                copy.mkdir()
                for name in ("node.json", "node.pem", "bus.key"):
                    shutil.copy2(path / name, copy)
                first, second = (copy, path) if n == 2 else (path, copy)
                fingerprints.append(store.rotate_node_key(first))
                with pytest.raises(PreconditionFailed):
                    store.rotate_node_key(second)
        # The third node gets keys that look confirmed but were never registered.
        (directories[2] / "node.pem.next").rename(directories[2] / "node.pem.ready")
        for node in cluster.nodes:
            node.kill()
        for node in cluster.nodes:
            node.spawn()
        for node in cluster.nodes:
            node.wait_ready()
        installed = [read_bundle(str(path / "node.pem")).fingerprint for path in directories]
        assert installed == [*fingerprints[:2], original[2]]
        assert "keeps its current key" in cluster.nodes[2].log.read_text()
        with blockstore.connect(
            cluster.location, credentials=cluster.credentials, timeout=LIMIT_SECONDS
        ) as store:
            wait_until(lambda: any("withdrawn" in event.text for event in store.audit_trail().events))
            wait_until(lambda: count_switches(store) == 2)
            assert store.bucket("kept").get("a") == b"x"
            store.rotate_node_key(directories[2])


def count_switches(store: blockstore.Store) -> int:
    return sum("put into use" in event.text for event in store.audit_trail().events)
