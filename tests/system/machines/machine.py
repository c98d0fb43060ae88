"""Debian machines booted with systemd-nspawn, on a bridge in this process's network namespace.

Each machine is an overlay on a shared root. Its node directories and each of its disks are ext4 file systems
that lose unsynced data on a power cut. Kernel settings cannot be tested, because the kernel is the host's.
"""

from __future__ import annotations

import fcntl
import os
import signal
import socket
import struct
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from tests.support.bare_debian import run
from tests.system.machines import control_groups
from tests.system.machines.report import TIMEOUT_SECONDS, wait_for

NUMBERS = (1, 2, 3)
NETWORK = "10.0.0"
"""The addresses in docs/reference/metrics.md, so that its configuration works unchanged."""

DISKS = ("disk1", "disk2", "disk3")
"""The data disks, which /etc/fstab mounts in /mnt."""

STATE = "state"
NODE_DIRECTORIES = ("blockstore", "blockstore-nodes")
"""The directories in /var/lib that are on the file system `STATE`."""

BRIDGE = "bridge0"
REBOOTED = 133
"""The exit code of nspawn when its machine reboots."""

EXT4_IOC_SHUTDOWN, WITHOUT_FLUSHING = 0x8004587D, struct.pack("I", 2)
ENVIRONMENT = ("PATH=/usr/sbin:/usr/bin", "HOME=/root", "LANG=C.UTF-8", "DEBIAN_FRONTEND=noninteractive")


class MachineCommandFailed(Exception):
    """A command on a machine failed. The message includes its output."""


def create_network(work: Path) -> None:
    """Create the bridge, give this process an address on it, and make the machines' names resolvable."""
    assert [name for _, name in socket.if_nameindex() if name.startswith(("eth", "en", "wl"))] == []
    run("ip", "link", "set", "lo", "up")
    # Without its own MAC address, a bridge borrows a port's, which changes when that machine reboots.
    run("ip", "link", "add", BRIDGE, "address", "02:00:00:00:00:fe", "up", "type", "bridge")
    run("ip", "address", "add", f"{NETWORK}.254/24", "dev", BRIDGE)
    (work / "hosts").write_text(hosts())
    run("mount", "--bind", work / "hosts", "/etc/hosts")
    run("mount", "-t", "tmpfs", "tmpfs", "/run")  # nspawn leaves files there


def hosts(own: int = 0) -> str:
    """Return /etc/hosts. As in Debian's installer, machine `own` resolves its name to loopback."""
    lines = [f"{'127.0.1.1' if n == own else f'{NETWORK}.{n}'} node-{n}\n" for n in NUMBERS]
    return "".join(["127.0.0.1 localhost\n", *lines])


class NspawnMachine:
    def __init__(self, number: int, folder: Path, group: str) -> None:
        self.number, self.name = number, f"node-{number}"
        self.root = folder / "root"
        self.home = self.root / "root"
        self.console = folder / "console.log"
        self._folder, self._group = folder, f"{group}/{self.name}"
        self._file_systems = [folder / name for name in (STATE, *DISKS)]
        self._nspawn: subprocess.Popen[bytes] | None = None

    def make(self, base: Path) -> None:
        upper, scratch = self._folder / "upper", self._folder / "scratch"
        for folder in (self.root, upper, scratch, *self._file_systems):
            folder.mkdir(parents=True)
        layers = f"lowerdir={base},upperdir={upper},workdir={scratch}"
        run("mount", "-t", "overlay", "overlay", "-o", layers, self.root)
        (self.root / "etc/hostname").write_text(f"{self.name}\n")
        (self.root / "etc/hosts").write_text(hosts(self.number))
        # The name puts it before Debian's 80-container-host0.network.
        (self.root / "etc/systemd/network/10-host0.network").write_text(
            "[Match]\nName=host0\n[Link]\nRequiredForOnline=routable\n"
            f"[Network]\nAddress={NETWORK}.{self.number}/24\nLinkLocalAddressing=no\nIPv6AcceptRA=no\n"
        )
        (self.root / "etc/fstab").write_text(
            "".join(f"/srv/{disk} /mnt/{disk} none bind,nofail\n" for disk in DISKS)
        )
        for path in self._file_systems:
            run("truncate", "--size=16G", path.with_suffix(".img"))
            run("mkfs.ext4", "-q", "-E", "lazy_journal_init=1", path.with_suffix(".img"))
            _mount_image(path)
        for name in NODE_DIRECTORIES:
            (self._folder / STATE / name).mkdir()

    def switch_on(self) -> None:
        command = [
            *control_groups.entering(self._group),
            *("systemd-nspawn", "--boot", f"--directory={self.root}", f"--machine={self.name}"),
            *("--register=no", "--keep-unit"),  # the host may not run systemd
            *(f"--network-bridge={BRIDGE}", "--bind=/dev/fuse"),
            *(f"--bind={self._folder / STATE / name}:/var/lib/{name}" for name in NODE_DIRECTORIES),
            *(f"--bind={self._folder / disk}:/srv/{disk}" for disk in DISKS),
            *("--resolv-conf=off", "--timezone=off", "--link-journal=no"),
        ]
        with self.console.open("a") as console:
            self._nspawn = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=console, stderr=console, start_new_session=True
            )

    def wait_until_booted(self) -> None:
        def is_booted() -> bool:
            assert self._nspawn.poll() is None, f"{self.name} ended:\n{self.console.read_text()[-2_000:]}"
            # Some Debian units fail on a foreign kernel, which makes the system `degraded`.
            return self.type("systemctl is-system-running || true") in ("running", "degraded")

        wait_for(f"{self.name} has booted", is_booted, (MachineCommandFailed,))
        self.type("/usr/lib/systemd/systemd-networkd-wait-online")

    def type(self, text: str) -> str:
        """Run `text` in a root shell and return its output. Raise MachineCommandFailed on failure."""
        enter = (
            "nsenter",
            f"--target={self._init()}",
            "--mount",
            "--uts",
            "--ipc",
            "--net",
            "--pid",
            "--root",
        )
        shell = ("env", "--ignore-environment", "--chdir=/root", *ENVIRONMENT, "bash", "-euo", "pipefail")
        done = subprocess.run(
            [*enter, *shell, "-c", text],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_SECONDS,
        )
        if done.returncode:
            raise MachineCommandFailed(
                f"{self.name}: {done.returncode} from\n{text}\n{done.stdout}{done.stderr}"
            )
        return done.stdout.strip()

    def path(self, inside: str) -> Path:
        """Return a path by which this process reaches a file of the running machine, across its mounts."""
        return Path(f"/proc/{self._init()}/root{inside}")

    def reboot(self) -> None:
        with suppress(MachineCommandFailed):  # the reboot may end the shell first
            self.type("systemctl reboot")
        code = self._nspawn.wait(TIMEOUT_SECONDS)
        assert code == REBOOTED, f"{self.name} ended with {code}."
        self.switch_on()
        self.wait_until_booted()

    def break_disk(self, disk: str) -> None:
        """Make all I/O on a data disk fail from now on."""
        _shut_down(self._folder / disk)
        self._file_systems.remove(self._folder / disk)

    def new_namesake(self) -> NspawnMachine:
        """Return another machine with the same name and address, which has yet to be made."""
        return NspawnMachine(self.number, self._folder.with_suffix(".new"), self._group.rpartition("/")[0])

    def _init(self) -> int:
        """Find the machine's first process: the child of nspawn that has become systemd."""
        for stat in Path("/proc").glob("[0-9]*/stat"):
            with suppress(OSError):
                pid, name, _, parent, *_ = stat.read_text().split()
                if self._nspawn and (name, parent) == ("(systemd)", str(self._nspawn.pid)):
                    return int(pid)
        raise MachineCommandFailed(f"{self.name} is not running.")

    def _forget_what_is_not_synced(self) -> None:
        for path in self._file_systems:
            _shut_down(path)
            run("umount", path)
            _mount_image(path)


def _shut_down(file_system: Path) -> None:
    descriptor = os.open(file_system, os.O_RDONLY)
    try:
        fcntl.ioctl(descriptor, EXT4_IOC_SHUTDOWN, WITHOUT_FLUSHING)
    finally:
        os.close(descriptor)


def _mount_image(path: Path) -> None:
    run("mount", "-o", "loop,noinit_itable", path.with_suffix(".img"), path)


def boot(machines: Sequence[NspawnMachine]) -> None:
    for machine in machines:
        machine.switch_on()
    for machine in machines:
        machine.wait_until_booted()


def cut_power(machines: Sequence[NspawnMachine]) -> None:
    """Kill all processes of these machines simultaneously and discard unsynced disk writes."""
    running = [machine for machine in machines if machine._nspawn and machine._nspawn.poll() is None]
    for init in [machine._init() for machine in running]:
        os.kill(init, signal.SIGKILL)
    for machine in running:
        machine._nspawn.wait(TIMEOUT_SECONDS)
    for machine in running:
        machine._forget_what_is_not_synced()
