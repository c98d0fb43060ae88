"""A chaos cluster on modest hardware: named hosts with limited links, disks and memory."""

from __future__ import annotations

import os
import sys
from contextlib import ExitStack
from pathlib import Path

from blockstore.config import DISK_KEY_FILE_VARIABLE
from blockstore.daemon.local_cluster import LocalCluster, LocalNode
from blockstore.daemon.setup.master_key import MasterKeySource
from blockstore.ids import MiB
from blockstore.runtime.data_key import DataKey, read_sealed_slots
from chaos.cluster import ChaosCluster
from chaos.disks import LoopDisk
from chaos.endurance import launcher
from chaos.endurance.cgroups import HostLimits
from chaos.endurance.profile import FIRST_HOSTS, HOSTS, EnduranceProfile
from chaos.endurance.programs import run_program
from chaos.network import PORT, NamespaceNetwork, address

QUEUE_MS = 50
LOCATION = "tcp://" + ",".join(f"node-{host}.test:{PORT}" for host in FIRST_HOSTS)


def read_device_number(path: Path) -> str:
    device = path.stat().st_dev
    return f"{os.major(device)}:{os.minor(device)}"


class ThrottledDisk(LoopDisk):
    def __init__(self, path: Path, limits: HostLimits, profile: EnduranceProfile) -> None:
        super().__init__(path.with_suffix(".image"), path)
        self._limits, self._profile = limits, profile

    def mount(self) -> None:
        """Mount the image and throttle its loop device, which can differ each time."""
        super().mount()
        profile = self._profile
        self._limits.throttle(
            read_device_number(self.path), profile.disk_iops, profile.disk_mib_per_second * MiB
        )


class ModestCluster(ChaosCluster):
    """`source` is the command prefix that selects the code under test."""

    def __init__(self, directory: Path, profile: EnduranceProfile, source: tuple[str, ...]) -> None:
        super().__init__(directory, len(HOSTS), plain=False, with_hosts=True)
        self._profile, self._source = profile, source
        self._calendar, self._key_file = directory / "calendar", directory / "master.key"
        self._limits: dict[int, HostLimits] = {}
        self._host_stack = ExitStack()

    def set_day(self, day: int) -> None:
        """Put the daemons' clocks ahead by this many days."""
        with self._calendar.open("r+b") as file:
            file.write(bytes([day]))

    def read_wall_clock(self) -> float:
        return super().read_wall_clock() + 86_400 * self._calendar.read_bytes()[0]

    def read_control_copy(self, file: Path) -> bytes:
        """Return a disk's copy of the control plane state as plaintext."""
        content = file.read_bytes()
        if not self._profile.is_encrypted:
            return content
        key = DataKey.unwrap(read_sealed_slots(content), self.master_keys)
        return DataKey.unseal(key, content, str(file))

    def add_node(self, host: int, replaced: LocalNode | None = None) -> None:
        """Create and start the node of an unused host, optionally in the place of a dead node."""
        assert self.lab is not None
        stack, profile, spec = self._host_stack, self._profile, HOSTS[host]
        self._limits[host] = HostLimits(stack, host, profile.memory_mib * MiB)
        stack.enter_context(self.lab.limited(host, profile.link_mbits, QUEUE_MS))
        disk = ThrottledDisk(self._directory / f"node-{host}", self._limits[host], profile)
        disk.make(int(profile.disk_mib * spec.relative_size) * MiB, spec.file_system)
        stack.callback(run_program, "umount", "--lazy", disk.path)
        options = ["--advertise", f"node-{host}.test:{PORT}", "--machine", f"node-{host}"]
        options += ["--encrypt"] * profile.is_encrypted
        if replaced is not None:
            options += ["--replace", str(replaced.node)]
        node = self._make_node(self.cluster, host, disk, *options)
        node.wrapper += (sys.executable, "-P", launcher.__file__, str(self._calendar))
        self.disks[node.node] = disk
        stack.callback(node.kill)
        node.start()

    def _make_hosts(self, stack: ExitStack) -> LocalCluster:
        self._calendar.write_bytes(bytes(1))
        if self._profile.is_encrypted:
            run_program(sys.executable, "-m", "blockstore_cli.main", "disk-key", "create", self._key_file)
            self.master_keys.append(MasterKeySource(str(self._key_file)).read())
        self.lab = stack.enter_context(NamespaceNetwork(len(HOSTS)))
        names = self._directory / "hosts"
        names.write_text("127.0.0.1 localhost\n" + "".join(f"{address(n)} node-{n}.test\n" for n in HOSTS))
        run_program("mount", "--bind", names, "/etc/hosts")  # Only this run's mount namespace sees it.
        stack.callback(run_program, "umount", "--lazy", "/etc/hosts")
        stack.enter_context(self._host_stack)
        self.cluster = LocalCluster(self._directory, "tls", [])
        for host in FIRST_HOSTS:
            self.add_node(host)
        return self.cluster

    def _wrapper(self, host: int) -> tuple[str, ...]:
        key = ("env", f"{DISK_KEY_FILE_VARIABLE}={self._key_file}") if self._profile.is_encrypted else ()
        return (*self._limits[host].wrapper, *super()._wrapper(host), *self._source, *key)
