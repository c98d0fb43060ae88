"""The Node service and the kubelet's registration, over their sockets and with real mounts."""

from __future__ import annotations

import errno
import os
import signal
import socket
import stat
import subprocess
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

from blockstore.gateway.csi import messages
from blockstore.gateway.csi.errors import CsiError, StatusCode
from blockstore.gateway.csi.messages import AccessMode, EnumValue, NodeRpc, VolumeCapability
from blockstore.gateway.csi.wire import Message
from blockstore.ids import MiB
from tests.support.csi_client import CsiClient, mount_capability
from tests.support.waiting import LIMIT_SECONDS, wait_for, wait_until

ONCE_POD, READ_MANY = AccessMode.SINGLE_NODE_SINGLE_WRITER, AccessMode.MULTI_NODE_READER_ONLY


def status(call: Callable[..., object], *args: Any, **fields: Any) -> StatusCode | None:
    try:
        call(*args, **fields)
    except CsiError as error:
        return error.code
    return None


def errno_of(call: Callable[..., object], *args: Any) -> int | None:
    try:
        call(*args)
    except OSError as error:
        return error.errno
    return None


def test_registration_and_capabilities(node) -> None:
    with CsiClient(node.registration_socket) as kubelet:
        info = kubelet.call(messages.GET_INFO)
        assert info == messages.PluginInfo("CSIPlugin", "blockstore.csi", str(node.socket), ("1.0.0",))
        kubelet.call(messages.NOTIFY_REGISTRATION_STATUS, plugin_registered=True)
        assert node.client.call(messages.GET_PLUGIN_INFO).name == info.name
        assert node.client.call(messages.NODE_GET_INFO).node_id == "worker-1"
        capabilities = node.client.call(messages.NODE_GET_CAPABILITIES).capabilities
        assert {capability.rpc.value for capability in capabilities} == {1, 2, 4, 5, 6} == set(NodeRpc)
        assert node.client.status(messages.CREATE_VOLUME, name="a") == StatusCode.UNIMPLEMENTED

        # The kubelet tries again only with a new socket, so the container must restart.
        kubelet.call(messages.NOTIFY_REGISTRATION_STATUS, error="a conflicting driver")
    assert node.plugin.process.wait(LIMIT_SECONDS) == 64
    assert "a conflicting driver" in node.plugin.log()
    assert not node.registration_socket.exists()


def test_life_cycle_with_every_call_repeated(node, tree) -> None:
    for _ in range(2):
        staged = node.stage(tree.name)
    for _ in range(2):
        first, second = node.publish(tree.name, "first"), node.publish(tree.name, "second")
    assert node.mounts() == ["first", "second", staged.name]
    assert len(node.mounter.children()) == 1
    (first / "file").write_bytes(b"shared")
    assert (second / "file").read_bytes() == tree.read("file") == b"shared"
    assert os.statvfs(first).f_flag & (os.ST_NOSUID | os.ST_NODEV) == os.ST_NOSUID | os.ST_NODEV

    for _ in range(2):
        node.unpublish(tree.name, first)
    assert status(node.unstage, tree.name) == StatusCode.FAILED_PRECONDITION
    assert (second / "file").read_bytes() == b"shared"
    node.unpublish(tree.name, second)
    for _ in range(2):
        node.unstage(tree.name)
        assert node.is_idle()
    assert list(node.kubelet.iterdir()) == [staged]
    assert tree.read("file") == b"shared"


def test_concurrent_calls_succeed_or_abort(node, tree) -> None:
    def run_concurrently(call: Callable[[], object]) -> None:
        with ThreadPoolExecutor(8) as pool:
            codes = set(pool.map(lambda _: status(call), range(8)))
        assert codes - {StatusCode.ABORTED} == {None}

    run_concurrently(partial(node.stage, tree.name))
    run_concurrently(partial(node.publish, tree.name, "pod"))
    assert (len(node.mounts()), len(node.mounter.children())) == (2, 1)
    run_concurrently(partial(node.stats, tree.name, node.kubelet / "pod"))
    run_concurrently(partial(node.unpublish, tree.name, node.kubelet / "pod"))
    run_concurrently(partial(node.unstage, tree.name))
    assert node.is_idle()


def test_invalid_arguments_change_nothing(node, tree) -> None:
    staged, target = node.stage(tree.name), str(node.kubelet / "pod")
    stage = {
        "volume_id": tree.name,
        "staging_target_path": str(staged),
        "volume_capability": mount_capability(),
    }
    valid = {
        messages.NODE_STAGE_VOLUME: stage,
        messages.NODE_PUBLISH_VOLUME: stage | {"target_path": target},
        messages.NODE_UNPUBLISH_VOLUME: {"volume_id": tree.name, "target_path": target},
        messages.NODE_UNSTAGE_VOLUME: {"volume_id": tree.name, "staging_target_path": str(staged)},
        messages.NODE_GET_VOLUME_STATS: {"volume_id": tree.name, "volume_path": str(staged)},
    }
    for call, fields in valid.items():
        for missing in fields:
            is_unstaged = call is messages.NODE_PUBLISH_VOLUME and missing == "staging_target_path"
            expected = StatusCode.FAILED_PRECONDITION if is_unstaged else StatusCode.INVALID_ARGUMENT
            request = {name: value for name, value in fields.items() if name != missing}
            assert node.client.status(call, **request) == expected, (call.name, missing)
    capabilities = [
        VolumeCapability(block=Message(), access_mode=EnumValue(5)),
        VolumeCapability(mount=messages.MountVolume()),
        mount_capability(99),
        mount_capability(fs_type="ext4"),
        *(mount_capability(mount_flags=(flag,)) for flag in ("noexce", "sync", "suid", "ro,remount")),
        *(mount_capability(volume_mount_group=group) for group in ("staff", "-1", "4294967295")),
    ]
    changes = [
        *({"volume_capability": capability} for capability in capabilities),
        *({"staging_target_path": path} for path in ("relative", f"{staged}/..", f"{staged}\0")),
        {"volume_context": {"snapshot": "v1"}},
    ]
    for call in (messages.NODE_STAGE_VOLUME, messages.NODE_PUBLISH_VOLUME):
        for change in changes:
            assert node.client.status(call, **valid[call] | change) == StatusCode.INVALID_ARGUMENT, change
    assert status(node.publish, tree.name, staged.name) == StatusCode.INVALID_ARGUMENT
    assert node.mounts() == [staged.name] == os.listdir(node.kubelet)
    node.publish(tree.name, "pod", volume_context={"storage.kubernetes.io/csiProvisionerIdentity": "1"})


def test_a_missing_volume_leaves_nothing_mounted(node, tree) -> None:
    tree.snapshot("v1")
    # A snapshot's name must not be taken for a date.
    for volume_id in ("missing", "Not a name", f"{tree.name}@v2", f"{tree.name}@2999-01-01"):
        assert status(node.stage, volume_id) == StatusCode.NOT_FOUND, volume_id
        assert node.mounts() == []
    assert status(node.publish, "missing", "pod") == StatusCode.NOT_FOUND
    assert not (node.kubelet / "pod").exists()
    assert status(node.publish, tree.name, "pod") == StatusCode.FAILED_PRECONDITION  # It was never staged.
    node.unstage("missing")
    assert node.is_idle()


def test_snapshots_are_read_only(node, tree) -> None:
    tree.write("file", b"old")
    tree.snapshot("v1")
    tree.write("file", b"new")
    volume_id = f"{tree.name}@v1"
    assert status(node.stage, volume_id, AccessMode.MULTI_NODE_MULTI_WRITER) == StatusCode.FAILED_PRECONDITION
    node.stage(volume_id)
    target = node.publish(volume_id, "pod", group="2000")
    assert (target / "file").read_bytes() == b"old"
    assert errno_of((target / "file").write_bytes, b"") == errno.EROFS
    wait_until(lambda: list((node.state / "indexes").glob("*.map")))


def test_each_pod_of_a_tree_has_its_own_flags(node, tree) -> None:
    node.stage(tree.name, READ_MANY)  # The kubelet stages once, for the first PersistentVolume.
    readers = [
        node.publish(tree.name, "by-mode", READ_MANY),
        node.publish(tree.name, "by-field", readonly=True),
        node.publish(tree.name, "by-flag", flags=("noatime", "ro")),
    ]
    writer = node.publish(tree.name, "writer", flags=("noexec",))
    (writer / "file").write_bytes(b"data")
    for reader in readers:
        assert errno_of((reader / "file").unlink) == errno.EROFS
        assert (reader / "file").read_bytes() == b"data"
    assert [bool(os.statvfs(path).f_flag & os.ST_NOEXEC) for path in (writer, readers[0])] == [True, False]
    node.publish(tree.name, "by-flag", flags=("noatime", "ro"))
    assert status(node.publish, tree.name, "by-field") == StatusCode.ALREADY_EXISTS
    assert (
        status(node.publish, tree.name, "writer", flags=("noexec",), readonly=True)
        == StatusCode.ALREADY_EXISTS
    )


def test_one_tree_at_two_staging_paths(node, tree) -> None:
    first, second = node.stage(tree.name), node.stage(tree.name, path=node.kubelet / "other")
    target = node.publish(tree.name, "pod", staging_target_path=str(second))
    (first / "file").write_bytes(b"data")
    node.unstage(tree.name)
    assert (target / "file").read_bytes() == b"data"
    assert len(node.mounter.children()) == 1


def test_read_write_once_pod_excludes_other_writers(node, tree) -> None:
    node.stage(tree.name, ONCE_POD)
    for _ in range(2):
        target = node.publish(tree.name, "pod", ONCE_POD)
    assert status(node.publish, tree.name, "second", ONCE_POD) == StatusCode.FAILED_PRECONDITION
    assert status(node.publish, tree.name, "second") == StatusCode.FAILED_PRECONDITION
    assert status(node.stage, tree.name) == StatusCode.ALREADY_EXISTS
    elsewhere = node.kubelet / "another node"
    assert status(node.stage, tree.name, path=elsewhere) == StatusCode.UNAVAILABLE
    node.unpublish(tree.name, target)
    node.unstage(tree.name)
    node.stage(tree.name, path=elsewhere)


def test_the_first_mount_group_gets_only_the_root_directory(node, tree) -> None:
    tree.mkdir("old")
    node.stage(tree.name)
    without_group = node.start_pod(node.publish(tree.name, "plain"), 1000)
    node.publish(tree.name, "reader", group="1500", readonly=True)
    assert errno_of(without_group.write, "file") == errno.EACCES
    assert (tree.stat("/").st_gid, stat.S_IMODE(tree.stat("/").st_mode)) == (0, 0o755)

    first = node.start_pod(node.publish(tree.name, "first", group="2000"), 1000, [2000])
    second = node.start_pod(node.publish(tree.name, "second", group="3000"), 1001, [3000])
    first.write("file")
    assert (tree.stat("file").st_uid, tree.stat("file").st_gid) == (1000, 2000)
    assert errno_of(second.write, "other") == errno.EACCES
    assert (tree.stat("old").st_gid, stat.S_IMODE(tree.stat("old").st_mode)) == (0, 0o755)


def test_a_mount_group_keeps_the_access_of_other_pods(node, tree) -> None:
    tree.chmod("/", 0o777)  # like a claim
    node.stage(tree.name)
    node.publish(tree.name, "first", group="2000")
    node.start_pod(node.publish(tree.name, "plain"), 1000).write("file")


def test_other_mounts_and_files_are_never_touched(node, store, tree) -> None:
    other = store.create_file_tree(f"{tree.name}-other")
    staged = node.stage(tree.name)
    node.stage(other.name)
    target = node.publish(tree.name, "pod")
    (target / "file").write_bytes(b"in the tree")
    foreign, local = node.kubelet / "foreign", node.kubelet / "local"
    foreign.mkdir()
    local.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", tree.name, foreign], check=True)
    (local / "file").write_bytes(b"on the node")
    (node.kubelet / "link").symlink_to(local)
    mounts = node.mounts()

    for path in (staged, foreign):
        assert status(node.stage, other.name, path=path) == StatusCode.ALREADY_EXISTS
        node.unstage(other.name, path)
    for path in (target, foreign):
        assert status(node.publish, other.name, path.name) == StatusCode.ALREADY_EXISTS
        node.unpublish(other.name, path)
    node.unpublish(tree.name, foreign)
    node.unstage(tree.name, local)
    assert status(node.unpublish, tree.name, local) == StatusCode.FAILED_PRECONDITION
    assert status(node.publish, tree.name, "link") == StatusCode.FAILED_PRECONDITION
    assert status(node.stage, tree.name, path=node.kubelet / "link") == StatusCode.FAILED_PRECONDITION

    assert node.mounts() == mounts
    assert ((target / "file").read_bytes(), (local / "file").read_bytes()) == (b"in the tree", b"on the node")


def test_publishing_after_the_staging_path_was_unmounted(node, tree) -> None:
    staged = node.stage(tree.name)
    reader = node.publish(tree.name, "reader", readonly=True)
    subprocess.run(["umount", staged], check=True)
    (node.publish(tree.name, "writer") / "file").write_bytes(b"data")
    assert tree.read("file") == (reader / "file").read_bytes() == b"data"
    assert len(node.mounter.children()) == 1


def test_unstage_stores_the_writes_of_a_file_that_is_still_open(node, tree) -> None:
    node.stage(tree.name)
    target = node.publish(tree.name, "pod")
    pod = node.start_pod(target)
    node.unpublish(tree.name, target)
    pod("(file := os.open('file', os.O_WRONLY | os.O_CREAT))")
    n_written = 0
    with ThreadPoolExecutor(1) as pool:
        unstaged = pool.submit(node.unstage, tree.name)
        while not unstaged.done() and errno_of(pod, "os.write(file, b'x')") is None:
            n_written += 1
        unstaged.result()
    assert node.is_idle()
    assert tree.read("file") == b"x" * n_written


def test_stats_report_the_quota(node, tree) -> None:
    tree.set_quota(bytes=100 * MiB)
    staged = node.stage(tree.name)
    target = node.publish(tree.name, "pod")
    (target / "file").write_bytes(bytes(range(256)) * 4096 * 10)
    for path in (staged, target):
        stats = wait_for(partial(node.stats, tree.name, path), lambda stats: stats.usage[0].used >= 10 * MiB)
        (usage,) = stats.usage
        assert (usage.unit, usage.total, usage.used // MiB) == (messages.UsageUnit.BYTES, 100 * MiB, 10)
        assert usage.available == usage.total - usage.used
        assert not stats.volume_condition.abnormal
    space = os.statvfs(target)
    assert space.f_blocks * space.f_frsize == 100 * MiB
    for volume_id, path in [("other", target), (tree.name, node.kubelet), (tree.name, "some/path")]:
        assert status(node.stats, volume_id, path) == StatusCode.NOT_FOUND


def test_stats_return_while_the_server_is_frozen(node, tree) -> None:
    node.stage(tree.name)
    target = node.publish(tree.name, "pod")
    (server,) = node.mounter.children()
    os.kill(server, signal.SIGSTOP)
    assert node.stats(tree.name, target).volume_condition.abnormal
    node.unpublish(tree.name, target)
    os.kill(server, signal.SIGCONT)
    wait_until(lambda: not node.stats(tree.name, node.staging_path(tree.name)).volume_condition.abnormal)


def test_the_mounter_has_a_private_socket_and_refuses_other_versions(node, tree) -> None:
    target = node.stage(tree.name)
    assert stat.S_IMODE((node.state / "mounter.sock").stat().st_mode) == 0o600

    node.plugin.kill()
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as newer_plugin:
        newer_plugin.connect(str(node.state / "mounter.sock"))
        newer_plugin.send(b'{"version": 2, "type": "synced"}')
        assert newer_plugin.recv(1000) == b""
    (target / "file").write_bytes(b"still served")


def test_lost_writes_are_reported_and_logged(node, tree) -> None:
    tree.set_quota(bytes=MiB)
    node.stage(tree.name, ONCE_POD)
    target = node.publish(tree.name, "pod", ONCE_POD)
    pod = node.start_pod(target)
    pod(f"os.ftruncate(file := os.open('file', os.O_RDWR | os.O_CREAT), {4 * MiB})")
    pod("bool(mapping := __import__('mmap').mmap(file, 0)), os.close(file)")
    pod(f"mapping.write(os.urandom({4 * MiB})), mapping.close()")  # Neither call can report the full quota.
    pod.end()
    assert node.stats(tree.name, target).volume_condition.abnormal
    node.unpublish(tree.name, target)
    node.unstage(tree.name)  # Repeating the call could not store the data either.
    assert "write_lost path='/file'" in node.mounter.log()
    assert f"writes_may_be_lost volume={tree.name}" in node.mounter.log()
