"""`block attach` and `detach` by FUSE and a loop device, in a mount namespace of this process."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

import blockstore
from blockstore import aio
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.devices.claims import fetch_claim, take_over_unclaimed
from blockstore.errors import InvalidRequest, NotFound, TakenOver, Unavailable
from blockstore.ids import MiB
from blockstore_cli.gateways.attachment import Attachment, choose_attach_method
from tests.support.waiting import LIMIT_SECONDS, wait_until
from tests.system.nbd.gateways import command
from tests.system.nbd.programs import attempt, need, run


class AttachHost:
    def __init__(self, cluster: LocalCluster, state: Path) -> None:
        self.cluster, self.state, self.names = cluster, state, set[str]()

    def try_attach(self, name: str, *options: str) -> subprocess.CompletedProcess[str]:
        self.names.add(name)
        return attempt(*command(self.cluster, "block", "attach", name, "--state", self.state, *options))

    def attach(self, name: str, *options: str) -> str:
        done = self.try_attach(name, *options)
        assert not done.returncode, done.stderr
        return done.stdout.strip()

    def detach(self, name: str, *options: str) -> subprocess.CompletedProcess[str]:
        line = sys.executable, "-m", "blockstore_cli.main", "block", "detach", name, "--state", self.state
        return attempt(*line, *options)

    def pid(self, name: str, part: str) -> int:
        record = json.loads((Attachment(self.state, name).directory / "record.json").read_text())
        return record["processes"][part][0]


@pytest.fixture
def machine(namespace: None, cluster: LocalCluster, tmp_path: Path) -> Iterator[AttachHost]:
    try:
        choose_attach_method(wants_fuse=True)
    except InvalidRequest as error:
        pytest.skip(str(error))
    if attempt("losetup", "--find").returncode:
        pytest.skip("no loop device is free")
    host = AttachHost(cluster, tmp_path / "attached, with a comma")
    yield host
    for name in host.names:
        if Attachment(host.state, name).directory.exists():
            host.detach(name, "--force")
    assert str(host.state) not in Path("/proc/self/mountinfo").read_text().replace("\\040", " ")


def write(disk: str, data: bytes) -> None:
    """Write to the disk without syncing."""
    with open(disk, "r+b", buffering=0) as opened:
        opened.write(data)


def status(pid: object) -> list[str]:
    """Return a process's state and parent PID."""
    try:
        return Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(")")[2].split()[:2]
    except OSError:
        return ["Z", ""]


def has_ended(pid: int) -> bool:
    return status(pid)[0] == "Z"


def test_large_writes_arrive_intact(machine: AttachHost, store: blockstore.Store, name: str) -> None:
    """A loop device with direct I/O would send them concurrently, which QEMU's FUSE export corrupts."""
    device, data = store.create_block_device(name, 16 * MiB), os.urandom(16 * MiB)
    write(machine.attach(name), data)
    assert machine.detach(name).returncode == 0
    is_intact = device.read(0, len(data)) == data
    assert is_intact


def test_file_system_survives_gateway_kill_and_reattach(
    machine: AttachHost, store: blockstore.Store, name: str, tmp_path: Path
) -> None:
    need("mkfs.ext4")
    device, data, mount_point = store.create_block_device(name, 16 * MiB), os.urandom(MiB), tmp_path / "m"
    mount_point.mkdir()
    disk = machine.attach(name)
    run("mkfs.ext4", "-q", disk)
    run("mount", disk, mount_point)
    try:
        gateway_pid = machine.pid(name, "door")
        [serving] = [
            pid for pid in os.listdir("/proc") if pid.isdecimal() and status(pid)[1] == str(gateway_pid)
        ]
        os.kill(int(serving), signal.SIGKILL)  # the supervisor restarts it
        (mount_point / "first").write_bytes(data)
        run("sync", mount_point / "first")
        os.killpg(gateway_pid, signal.SIGKILL)
        wait_until(lambda: has_ended(gateway_pid))
        assert machine.attach(name) == disk  # also restarts the gateway
        (mount_point / "second").write_bytes(data)
        refused = machine.detach(name)
        assert (refused.returncode, "mounted" in refused.stderr) == (Unavailable.exit_code, True)
    finally:
        run("umount", mount_point)
    processes = [machine.pid(name, part) for part in ("door", "export")]
    assert json.loads(machine.detach(name, "--json").stdout) == {"detached": name, "device": disk}
    assert all(map(has_ended, processes))
    assert machine.detach(name).returncode == NotFound.exit_code

    device.snapshot("monday")
    disk = machine.attach(f"{name}@monday")
    assert (Path("/sys/block") / Path(disk).name / "ro").read_text() == "1\n"
    run("mount", "-o", "ro", disk, mount_point)
    try:
        assert (mount_point / "first").read_bytes() == (mount_point / "second").read_bytes() == data
    finally:
        run("umount", mount_point)


@pytest.mark.parametrize("is_embedded", [False, True])
def test_command_in_refusal_resumes_io_after_supervisor_kill(
    machine: AttachHost, name: str, tmp_path: Path, is_embedded: bool
) -> None:
    need("mkfs.ext4")
    program, mount_point = (sys.executable, "-m", "blockstore_cli.main"), tmp_path / "m"

    def block(*arguments: str | Path) -> str:
        if is_embedded:
            return run(*program, "block", *arguments, "--store", tmp_path / "data")
        return run(*command(machine.cluster, "block", *arguments))

    mount_point.mkdir()
    machine.names.add(name)
    block("create", name, "16M")
    attach = "attach", name, "--fuse", "--state", machine.state
    disk = block(*attach).strip()
    run("mkfs.ext4", "-q", disk)
    run("mount", disk, mount_point)
    try:
        supervisor = machine.pid(name, "door")
        [child] = [
            pid for pid in os.listdir("/proc") if pid.isdecimal() and status(pid)[1] == str(supervisor)
        ]
        os.kill(supervisor, signal.SIGKILL)
        wait_until(lambda: has_ended(supervisor) and has_ended(int(child)))
        writer = subprocess.Popen(["dd", "if=/dev/urandom", f"of={mount_point}/f", "count=8", "conv=fsync"])
        refused = machine.detach(name, "--force")
        assert (refused.returncode, writer.poll()) == (Unavailable.exit_code, None)
        restart = shlex.split(refused.stderr.split("`")[1])
        assert run(*program, *restart[1:]).strip() == disk
        assert writer.wait(LIMIT_SECONDS) == 0
    finally:
        block(*attach)  # Unmounting blocks without a gateway.
        run("umount", mount_point)
    assert not machine.detach(name).returncode


def test_reattach_takes_over_from_another_writer(
    machine: AttachHost, store: blockstore.Store, name: str
) -> None:
    assert machine.try_attach(name).returncode == NotFound.exit_code
    store.create_block_device(name, MiB)
    for data in (b"first", b"again"):
        write(machine.attach(name), data)
        assert not machine.detach(name).returncode
        assert store.block_device(name).read(0, 5) == data
        store.block_device(name, writable=True).write(0, b"other")


def test_disk_can_be_detached_after_export_died(
    machine: AttachHost, store: blockstore.Store, name: str
) -> None:
    store.create_block_device(name, MiB)
    disk, export = machine.attach(name), machine.pid(name, "export")
    os.kill(export, signal.SIGKILL)
    wait_until(lambda: has_ended(export))
    assert f"block detach {name}" in machine.try_attach(name).stderr
    assert disk in machine.detach(name, "--force").stdout
    assert not Attachment(machine.state, name).directory.exists()


def is_claimed(cluster: LocalCluster, name: str, *, then_force: bool = False) -> bool:
    async def ask() -> bool:
        async with aio.open(cluster.location, credentials=cluster.credentials) as store:
            session = store._session(name, "block")
            claim = await fetch_claim(session, None)
            if then_force:
                await take_over_unclaimed(session, trio.Event, None, force=True)
            return claim is not None

    return trio.run(ask)


def write_synced(disk: str, data: bytes) -> None:
    write(disk, data)
    run("sync", disk)


@pytest.mark.parametrize("killed", ["", "door", "export"])
def test_detach_releases_the_claim(
    machine: AttachHost, store: blockstore.Store, name: str, killed: str
) -> None:
    store.create_block_device(name, MiB)
    write_synced(machine.attach(name), b"first")
    assert is_claimed(machine.cluster, name)
    if killed:
        os.killpg(pid := machine.pid(name, killed), signal.SIGKILL)
        wait_until(lambda: has_ended(pid))
    done = machine.detach(name)
    assert killed == "export" or not done.returncode, done.stderr  # A dead export cannot be flushed.
    assert not Attachment(machine.state, name).directory.exists()
    assert not is_claimed(machine.cluster, name)


def test_attach_after_lost_state_and_after_a_forced_operation(
    machine: AttachHost, store: blockstore.Store, name: str
) -> None:
    store.create_block_device(name, MiB)
    write_synced(machine.attach(name), b"first")
    assert not machine.detach(name, "--force").returncode
    shutil.rmtree(machine.state)  # As after a reboot, the claim remains and its gateway's state is gone.
    assert is_claimed(machine.cluster, name)

    write_synced(machine.attach(name), b"again")
    assert is_claimed(machine.cluster, name, then_force=True)
    machine.detach(name)
    refused = machine.try_attach(name)
    assert (refused.returncode, "--forget" in refused.stderr) == (TakenOver.exit_code, True)
    assert store.block_device(name).read(0, 5) == b"again"

    write(machine.attach(name, "--forget"), b"third")
    assert not machine.detach(name).returncode
    assert store.block_device(name).read(0, 5) == b"third"
