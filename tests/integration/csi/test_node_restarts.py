"""Restarts and kills of the node plugin, the mounter and its servers."""

from __future__ import annotations

import errno
import os
import signal
import subprocess
from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from blockstore.daemon.local_cluster import LocalCluster
from blockstore.gateway.csi.errors import CsiError, StatusCode
from blockstore.gateway.csi.messages import AccessMode
from tests.support.csi_node import CsiNode
from tests.support.waiting import LIMIT_SECONDS, wait_until

CONTENT = bytes(range(256)) * 1024
LOOP = """
import threading
class Loop(threading.Thread):
    n_rounds, error, is_stopping = 0, None, False
    def run(self):
        try:
            while not self.is_stopping:
                step(self.n_rounds)
                self.n_rounds += 1
        except Exception as error:
            self.error = repr(error)
loop = Loop()
loop.start()
"""
READ = """
file = os.open("input", os.O_RDONLY)
def step(n):
    os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)
    assert os.pread(file, 256, n % 1024 * 256) == bytes(range(256))
    assert "input" in os.listdir()
"""
WRITE = """
file = os.open("output", os.O_WRONLY | os.O_CREAT)
def step(n):
    os.write(file, b"%8d" % n)
"""


class Workload:
    """A pod that keeps a file open and works on it without pause."""

    def __init__(self, node: CsiNode, volume_id: str, name: str, program: str) -> None:
        self.pod = node.start_pod(node.publish(volume_id, name))
        self.pod(f"exec({program + LOOP!r})")

    def count_rounds(self) -> int:
        n_rounds, error = self.pod("loop.n_rounds, loop.error")
        assert error is None
        return n_rounds

    def wait_for_progress(self) -> None:
        goal = self.count_rounds() + 5
        wait_until(lambda: self.count_rounds() >= goal)

    def finish(self) -> int:
        self.pod("setattr(loop, 'is_stopping', True), loop.join(), os.close(file)")
        return self.count_rounds()


@contextmanager
def frozen(cluster: LocalCluster) -> Generator[None]:
    for daemon in cluster.nodes:
        daemon.freeze()
    try:
        yield
    finally:
        for daemon in cluster.nodes:
            daemon.thaw()


def test_graceful_restarts_give_readers_and_writers_no_error(node, tree) -> None:
    tree.write("input", CONTENT)
    tree.snapshot("v1")
    node.stage(tree.name)
    node.stage(f"{tree.name}@v1")
    writer = Workload(node, tree.name, "writer", WRITE)
    readers = [Workload(node, tree.name, "reader", READ), Workload(node, f"{tree.name}@v1", "snapshot", READ)]
    for process in (node.plugin, node.mounter) * 2:
        process.stop()
        process.start()
        for workload in (writer, *readers):
            workload.wait_for_progress()
    n_rounds = writer.finish()
    assert tree.read("output") == b"".join(b"%8d" % n for n in range(n_rounds))
    assert "writes_may_be_lost" not in node.mounter.log()


def test_readers_survive_kills_and_writers_learn_of_lost_data(node, tree) -> None:
    tree.write("input", CONTENT)
    node.stage(tree.name)
    reader = Workload(node, tree.name, "reader", READ)
    writer = node.start_pod(node.publish(tree.name, "writer"))
    for process in (node.plugin, node.mounter) * 2:
        writer("(file := os.open('output', os.O_WRONLY | os.O_CREAT | os.O_TRUNC)), os.fsync(file)")
        writer("os.write(file, b'buffered')")
        process.kill()
        process.start()
        process.wait_for_log("peer_connected")
        reader.wait_for_progress()
        try:
            writer("os.close(file)")
        except OSError as error:
            outcome = (process, error.errno)
        else:
            outcome = tree.read("output")
        assert outcome in (b"buffered", (node.mounter, errno.EIO))
    (server,) = node.mounter.children()
    os.kill(server, signal.SIGKILL)
    reader.wait_for_progress()


def test_a_mounter_that_dies_alone_leaves_its_servers_to_hand_over(node, tree) -> None:
    node.stage(tree.name)
    pod = node.start_pod(node.publish(tree.name, "pod"))
    pod("os.write(file := os.open('file', os.O_WRONLY | os.O_CREAT), b'buffered')")
    node.mounter.process.kill()
    node.mounter.process.wait()
    node.mounter.start()
    pod("os.write(file, b' twice'), os.close(file)")
    assert tree.read("file") == b"buffered twice"


@pytest.mark.parametrize("absent", ["plugin", "mounter"])
def test_the_last_holder_of_a_mount_waits_for_its_peer(node, tree, absent) -> None:
    target = node.stage(tree.name)
    first, last = (node.plugin, node.mounter) if absent == "plugin" else (node.mounter, node.plugin)
    first.stop()
    last.process.terminate()
    last.wait_for_log("exit_delayed")
    first.start()
    assert last.process.wait(LIMIT_SECONDS) == 0
    last.start()
    (target / "file").write_bytes(b"data")
    assert tree.read("file") == b"data"


def test_terminating_both_processes_together_keeps_the_mounts(node, tree) -> None:
    target = node.stage(tree.name)
    node.plugin.process.send_signal(signal.SIGSTOP)
    node.mounter.process.terminate()
    node.mounter.wait_for_log("exit_delayed")
    node.mounter.process.send_signal(signal.SIGSTOP)  # Its request to exit is on the way.
    node.plugin.process.terminate()
    node.plugin.process.send_signal(signal.SIGCONT)
    node.plugin.wait_for_log("exit_delayed")
    node.mounter.process.send_signal(signal.SIGCONT)
    waiting = [node.plugin, node.mounter]
    while waiting:
        (exited,) = wait_until(lambda: [process for process in waiting if process.process.poll() is not None])
        waiting.remove(exited)
        exited.start()
    (target / "file").write_bytes(b"data")


def test_a_new_plugin_replaces_no_mount_while_the_mounter_is_silent(node, tree) -> None:
    node.stage(tree.name)
    pod = node.start_pod(node.publish(tree.name, "pod"))
    mounts = node.mounts()
    node.plugin.kill()
    node.mounter.process.send_signal(signal.SIGSTOP)
    node.plugin.start()
    with pytest.raises(CsiError) as caught:
        node.publish(tree.name, "second")
    assert caught.value.code == StatusCode.UNAVAILABLE
    assert node.mounts() == mounts
    assert not (node.kubelet / "second").exists()
    node.mounter.process.send_signal(signal.SIGCONT)
    node.publish(tree.name, "second")
    pod.write("file")


def test_dead_mounts_are_replaced_after_both_processes_died(node, tree) -> None:
    staged = node.stage(tree.name)
    old, kept = node.publish(tree.name, "old"), node.publish(tree.name, "kept", readonly=True)
    (old / "file").write_bytes(b"data")
    pod = node.start_pod(old)
    (old_state,) = (node.state / "mounts").iterdir()
    (node.state / "mounts" / "notes").mkdir()
    for process in (node.plugin, node.mounter):
        process.kill()
    for process in (node.plugin, node.mounter):
        process.start()
    with pytest.raises(OSError, match="not connected"):
        pod.write("lost")
    assert node.stats(tree.name, old).volume_condition.abnormal

    new = node.publish(tree.name, "new")  # The kubelet does not stage the volume again.
    node.publish(tree.name, "kept", readonly=True)
    (new / "other").write_bytes((kept / "file").read_bytes())
    assert tree.read("other") == b"data"
    assert os.statvfs(kept).f_flag & os.ST_RDONLY
    assert not old_state.exists()
    (node.state / "mounts" / "notes").rmdir()  # The mounter deletes only what it created.
    for path in (old, kept, new):
        node.unpublish(tree.name, path)
    node.unstage(tree.name)
    assert node.is_idle()
    assert list(node.kubelet.iterdir()) == [staged]


def test_pods_get_errors_when_their_tree_is_gone_after_a_restart(node, tree) -> None:
    tree.snapshot("v1")
    volume_id = f"{tree.name}@v1"
    node.stage(volume_id)
    target = node.publish(volume_id, "pod")
    node.mounter.stop()
    tree.delete_snapshot("v1")
    node.mounter.start()
    with pytest.raises(OSError, match=r"not connected|abort"):
        os.statvfs(target)
    node.unpublish(volume_id, target)
    node.unstage(volume_id)
    assert node.is_idle()


@pytest.mark.parametrize("suffix", ["", "@latest"])
def test_new_pods_get_the_volume_that_now_has_the_name(node, store, tree, suffix) -> None:
    volume_id = tree.name + suffix
    tree.write("file", b"old")
    tree.snapshot("latest")
    node.stage(volume_id)
    old = node.publish(volume_id, "old")
    assert (old / "file").read_bytes() == b"old"  # The kernel and the server now cache the root.
    if suffix:
        tree.delete_snapshot("latest")
    else:
        store.delete_file_tree(tree.name)
    assert node.stats(volume_id, old).volume_condition.abnormal
    with pytest.raises(CsiError) as caught:
        node.publish(volume_id, "new")
    assert caught.value.code == StatusCode.NOT_FOUND

    tree = tree if suffix else store.create_file_tree(tree.name)
    tree.write("file", b"new")
    tree.snapshot("latest")
    new = node.publish(volume_id, "new")
    node.plugin.stop()
    node.plugin.start()
    later = node.publish(volume_id, "later")
    node.publish(volume_id, "old")
    assert (new / "file").read_bytes() == (later / "file").read_bytes() == b"new"
    assert len(node.mounter.children()) == 2
    assert not node.stats(volume_id, new).volume_condition.abnormal
    assert "deleted" in node.stats(volume_id, old).volume_condition.message
    for path in (new, later):
        node.unpublish(volume_id, path)
    with pytest.raises(CsiError, match="still published"):
        node.unstage(volume_id)
    node.unpublish(volume_id, old)
    wait_until(lambda: len(node.mounter.children()) == 1)
    node.unstage(volume_id)
    assert node.is_idle()


def test_an_unreachable_store_causes_no_replacement(node, cluster, tree) -> None:
    node.stage(tree.name)
    first = node.publish(tree.name, "first")
    servers = node.mounter.children()
    with ThreadPoolExecutor(1) as pool, frozen(cluster):
        published = pool.submit(node.publish, tree.name, "second")
        wait_until(lambda: published.done() or node.mounter.children() != servers)
        assert node.mounter.children() == servers  # A second server would take over once the store is back.
        assert published.exception().code == StatusCode.UNAVAILABLE
    wait_until(lambda: not node.stats(tree.name, first).volume_condition.abnormal)
    assert node.publish(tree.name, "second").stat().st_dev == first.stat().st_dev


def test_the_condition_reports_a_write_that_was_lost_in_a_crash(node, tree) -> None:
    node.stage(tree.name)
    target = node.publish(tree.name, "pod")
    pod = node.start_pod(target)
    (server,) = node.mounter.children()
    pod("(file := os.open('file', os.O_WRONLY | os.O_CREAT)), os.fsync(file)")
    assert not node.stats(tree.name, target).volume_condition.abnormal
    pod(f"os.write(file, b'buffered'), os.kill({server}, {signal.SIGKILL.value})")
    node.mounter.wait_for_log("write_lost")
    pod.end()  # Like a shell, it never learns of the loss.
    wait_until(lambda: "not stored" in node.stats(tree.name, target).volume_condition.message)
    assert node.stats(tree.name, target).volume_condition.abnormal
    assert tree.read("file") == b""


@pytest.mark.parametrize("victim", ["plugin", "mounter"])
def test_a_kill_during_staging(node, cluster, tree, victim) -> None:
    mode = AccessMode.SINGLE_NODE_SINGLE_WRITER
    with ThreadPoolExecutor(1) as pool, frozen(cluster):
        staged = pool.submit(node.stage, tree.name, mode)
        wait_until(node.mounter.children)
        getattr(node, victim).kill()
        assert staged.exception().code == StatusCode.UNAVAILABLE
        assert node.mounts() == []
    getattr(node, victim).start()
    (node.stage(tree.name, mode) / "file").write_bytes(b"data")
    assert len(node.mounter.children()) == 1
    node.unstage(tree.name)
    assert node.is_idle()
    assert tree.read("file") == b"data"


@pytest.mark.parametrize("victim", ["plugin", "mounter"])
def test_a_kill_during_unstaging(node, tree, victim) -> None:
    mode = AccessMode.SINGLE_NODE_SINGLE_WRITER
    (node.stage(tree.name, mode) / "file").write_bytes(b"data")
    (server,) = node.mounter.children()
    os.kill(server, signal.SIGSTOP)
    with ThreadPoolExecutor(1) as pool:
        unstaged = pool.submit(node.unstage, tree.name)
        wait_until(lambda: not node.mounts())
        getattr(node, victim).kill()
        assert unstaged.exception().code == StatusCode.UNAVAILABLE
        getattr(node, victim).start()
        unstaged = pool.submit(node.unstage, tree.name)
        if victim == "plugin":  # The repeated call must wait for the server, although nothing is mounted.
            node.plugin.wait_for_log("peer_connected")
            with pytest.raises(TimeoutError):
                unstaged.result(1)
            os.kill(server, signal.SIGCONT)
        unstaged.result()
    assert node.is_idle()
    assert (node.stage(tree.name, mode) / "file").read_bytes() == b"data"


def test_publishing_after_a_reboot_never_binds_the_node_disk(node, tree) -> None:
    staged = node.stage(tree.name)
    target = node.publish(tree.name, "pod")
    for process in (node.plugin, node.mounter):
        process.kill()
    subprocess.run(["umount", "--no-canonicalize", target, staged], check=True)
    for process in (node.plugin, node.mounter):
        process.start()
    (node.publish(tree.name, "pod") / "file").write_bytes(b"data")
    assert tree.read("file") == b"data"


def test_a_terminated_mounter_stops_its_servers_concurrently(node, store, tree) -> None:
    other = store.create_file_tree(f"{tree.name}-other")
    node.stage(tree.name)
    (stuck,) = node.mounter.children()
    pod = node.start_pod(node.stage(other.name))
    pod("os.write(file := os.open('file', os.O_WRONLY | os.O_CREAT), b'buffered')")
    os.kill(stuck, signal.SIGSTOP)
    node.mounter.process.terminate()
    wait_until(lambda: node.mounter.children() == [stuck])
    assert other.read("file") == b"buffered"
    os.kill(stuck, signal.SIGCONT)
    assert node.mounter.process.wait(LIMIT_SECONDS) == 0
