"""A `ReadWriteOnce` volume on two nodes, through a node's outage and an upgrade from the previous release."""

from __future__ import annotations

from pathlib import Path

import pytest

import blockstore
from blockstore.gateway.csi.errors import CsiError, StatusCode
from blockstore.gateway.csi.messages import AccessMode
from blockstore.ids import MiB
from tests.support.csi_node import CsiNode, DriverProcess, running_node
from tests.support.mounts.fixtures import namespace
from tests.support.processes.fixtures import cluster
from tests.support.processes.release import released
from tests.support.waiting import wait_until

__all__ = ["cluster", "namespace"]

ONCE = AccessMode.SINGLE_NODE_MULTI_WRITER


@pytest.fixture
def store(cluster):
    with blockstore.open(cluster.location, credentials=cluster.credentials) as opened:
        yield opened


@pytest.fixture
def options(namespace, cluster) -> list[str]:
    return ["--store", cluster.location, "--credentials", str(cluster.credentials)]


def try_publish(node: CsiNode, volume_id: str, pod: str) -> Path | None:
    try:
        return node.publish(volume_id, pod, ONCE)
    except CsiError as error:
        if error.code != StatusCode.UNAVAILABLE:
            raise
        return None


def restart(process: DriverProcess, command: list[str | Path]) -> None:
    process.stop()
    process.command = command
    process.start()
    process.wait_for_log("peer_connected")


def test_node_that_returns_after_an_outage_is_fenced(store, options) -> None:
    tree = store.create_file_tree("outage")
    tree.write("large", bytes(2 * MiB))
    with running_node(options) as first, running_node(options) as second:
        for node in (first, second):
            node.stage(tree.name, ONCE)
        pod = first.start_pod(first.publish(tree.name, "pod", ONCE))
        pod("__import__('fcntl').flock(lock := os.open('lock', os.O_RDWR | os.O_CREAT), 2), os.fsync(lock)")
        pod("(file := os.open('large', os.O_RDWR))")
        first.mounter.kill()
        assert not try_publish(second, tree.name, "pod")
        target = wait_until(lambda: try_publish(second, tree.name, "pod"), poll_seconds=2)
        second.start_pod(target).write("large", b"second")
        first.mounter.start()
        for change in (
            "os.write(file, b'first'), os.fsync(file)",
            "os.rename('lock', 'other')",
            "os.link('lock', 'other')",
            "os.symlink('lock', 'other')",
            "os.setxattr('lock', 'user.name', b'')",
            "os.posix_fallocate(lock, 0, 10), os.fsync(lock)",
        ):
            with pytest.raises(OSError, match="Input/output error"):
                pod(change)
        assert tree.read("large") == b"second".ljust(2 * MiB, b"\0")
        assert not try_publish(first, tree.name, "new")


@pytest.mark.parametrize("order", [("plugin", "mounter"), ("mounter", "plugin")], ids="-".join)
def test_upgrade_keeps_the_pods_and_the_lock_of_a_node(store, options, order) -> None:
    write = "os.write(file, b'x'), os.fsync(file)"
    tree, old = store.create_file_tree(f"upgrade-{order[0]}"), released("f5adc197")
    with running_node(options, old) as first, running_node(options) as second:
        for node in (first, second):
            node.stage(tree.name, ONCE)
        pod = first.start_pod(first.publish(tree.name, "pod", ONCE))
        pod("os.fsync(file := os.open('file', os.O_WRONLY | os.O_CREAT | os.O_APPEND))")
        for name in order:
            process = getattr(first, name)
            restart(process, process.command[len(old) :])
            first.publish(tree.name, "pod", ONCE)
            first.publish(tree.name, f"after-{name}", ONCE)
            pod(write)
            assert not try_publish(second, tree.name, "pod")
        restart(first.mounter, [*old, *first.mounter.command])  # The older release must read the records.
        pod(write)
        assert tree.read("file") == b"xxx"
        assert tree.check() == ([], 0)
