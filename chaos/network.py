"""Simulated hosts for network faults: one network namespace per node, connected by a bridge.

A proxy in front of each port would not work. A daemon has one address for all peers and encrypts its
connections with TLS and CURVE, so a proxy cannot identify the caller. A proxy also terminates TCP, which
hides the effects of a real partition (no FIN, retransmission backoff, half-open connections), and Unix
sockets would bypass it. In its own namespace each daemon has a different `host_id`, so all traffic uses TCP.

The link from A to B is cut by giving A a nonexistent MAC address for B, so packets vanish silently. This
takes milliseconds, needs no packet filter and affects established connections. A link is slowed with a token
bucket (htb) for its destination. Selected packets are dropped at the bridge, by a queue of length zero.

The whole run has its own mount and network namespace (`enter`). The kernel therefore removes its interfaces,
mounts and loop devices with the last process, even after `kill -9`. `why_unsupported` checks for root and the
required tools.
"""

from __future__ import annotations

import ctypes
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import TracebackType
from typing import Self

CLIENT = 0
"""The host number of the test program itself."""

PORT = 7440
TOOLS = ("unshare", "nsenter", "ip", "tc", "mount", "umount", "mkfs.ext4", "fsfreeze")
INSIDE = "CHAOS_LAB"
FAST, SLOW = "10gbit", "1:2"
BURST = "1mb"
UNUSED_MAC_ADDRESS = "02:00:00:00:ff:ff"
DATA_PORT_FILTERS = (f"ip dport {PORT} 0xffff",)

PROBE = """
set -e
mkdir -p /run/netns && mount -t tmpfs none /run/netns && ip netns add probe
ip link add bridge0 type bridge && ip link add veth0 type veth peer name eth0 netns probe
ip netns exec probe tc qdisc add dev eth0 root handle 1: htb
truncate -s 16M "$1/image" && mkfs.ext4 -q "$1/image" && mkdir "$1/mounted"
mount -o loop "$1/image" "$1/mounted" && umount "$1/mounted"
"""


def why_unsupported() -> str:
    """Return why this machine cannot create namespaces and loop devices, or "" if it can."""
    if sys.platform != "linux":
        return "needs Linux"
    if os.geteuid() != 0:
        return "needs root"
    missing = [tool for tool in TOOLS if shutil.which(tool) is None]
    if missing:
        return f"needs the commands {', '.join(missing)}"
    with tempfile.TemporaryDirectory() as directory:
        probe = subprocess.run(
            [*UNSHARE, "sh", "-c", PROBE, "probe", directory], capture_output=True, text=True, check=False
        )
    return (
        ""
        if probe.returncode == 0
        else f"cannot create namespaces or loop devices: {probe.stderr.strip()[-300:]}"
    )


def is_inside() -> bool:
    return INSIDE in os.environ


def enter(arguments: Sequence[str], module: str = "chaos") -> None:
    """Re-execute this program with `arguments` in new namespaces, keeping the same process."""
    assert not is_inside()
    command = [*UNSHARE, sys.executable, "-m", module, *arguments]
    os.execvpe(command[0], command, os.environ | {INSIDE: "1"})


UNSHARE = ("unshare", "--mount", "--net", "--propagation", "private")


class NamespaceNetwork:
    """A context manager that creates hosts 1 to `n_hosts`, fully connected. This program is host 0."""

    def __init__(self, n_hosts: int) -> None:
        assert is_inside(), "enter the private namespaces first, so that the hosts are removed on exit"
        self.hosts = tuple(range(1, n_hosts + 1))
        self._cut: set[tuple[int, int]] = set()
        self._limits: dict[int, tuple[str, ...]] = {}

    def __enter__(self) -> Self:
        Path("/run/netns").mkdir(exist_ok=True)
        _run("mount", "-t", "tmpfs", "none", "/run/netns")
        _run("ip", "link", "set", "lo", "up")
        lines = [f"link add br0 address {_mac_address(CLIENT)} type bridge", "link set br0 up"]
        lines.append(f"address add {address(CLIENT)}/24 dev br0")
        for host in self.hosts:
            name = _namespace(host)
            lines.append(f"netns add {name}")
            lines.append(
                f"link add veth{host} type veth peer name eth0 address {_mac_address(host)} netns {name}"
            )
            lines.append(f"link set veth{host} master br0 up")
            lines.append(f"link set veth{host} type bridge_slave flood off")  # drop unknown MAC addresses
        _ip(CLIENT, lines)
        for host in self.hosts:
            _ip(host, [f"address add {address(host)}/24 dev eth0", "link set lo up", "link set eth0 up"])
        for host in (CLIENT, *self.hosts):
            _ip(host, [_neighbor_command(host, peer, _mac_address(peer)) for peer in self.peers(host)])
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Remove the hosts, so that the program can create new ones."""
        for host in self.hosts:
            _run("ip", "link", "delete", f"veth{host}")  # Closing sockets can keep the namespace alive.
            _run("ip", "netns", "delete", _namespace(host))
        _run("ip", "link", "delete", "br0")
        _run("umount", "/run/netns")

    def peers(self, host: int) -> list[int]:
        return [peer for peer in (CLIENT, *self.hosts) if peer != host]

    def wrapper(self, host: int) -> tuple[str, ...]:
        """Return the command prefix that runs a command on the host."""
        return ("nsenter", f"--net=/run/netns/{_namespace(host)}", "--")

    @contextmanager
    def entered(self, host: int) -> Generator[None]:
        """Move this thread to the host during the block. Its new sockets and children belong there."""
        with open("/proc/thread-self/ns/net") as own, open(f"/run/netns/{_namespace(host)}") as other:
            _set_namespace(other.fileno())
            try:
                yield
            finally:
                _set_namespace(own.fileno())

    def cut(self, links: Sequence[tuple[int, int]]) -> None:
        """Drop all packets on the given (sender, receiver) links."""
        self._point(links, lambda receiver: UNUSED_MAC_ADDRESS)
        self._cut.update(links)

    def heal(self, links: Sequence[tuple[int, int]]) -> None:
        self._point(links, _mac_address)
        self._cut.difference_update(links)

    def slow(self, sender: int, receivers: Sequence[int], rate: str) -> None:
        """Limit the combined traffic from `sender` to `receivers` to `rate`, until `fast` is called."""
        device = _device(sender)
        commands = [
            f"qdisc replace dev {device} root handle 1: htb default 1",
            f"class add dev {device} parent 1: classid 1:1 htb rate {FAST} burst {BURST} quantum 60000",
            f"class add dev {device} parent 1: classid {SLOW} htb rate {rate} quantum 60000",
        ]
        commands += [
            f"filter add dev {device} protocol ip parent 1: u32 match ip dst {address(peer)}/32 flowid {SLOW}"
            for peer in receivers
        ]
        _batch(("tc", *_in(sender), "-batch", "-"), commands)

    def fast(self, sender: int) -> None:
        self._restore(sender, sender, _device(sender))

    def _restore(self, host: int, side: int, device: str) -> None:
        """End a fault on one side of the host's link, and keep the link's limit."""
        _run("tc", *_in(side), "qdisc", "delete", "dev", device, "root")
        if host in self._limits:
            _run("tc", *_in(side), "qdisc", "add", "dev", device, "root", *self._limits[host])

    def set_congestion_control(self, host: int, algorithm: str) -> None:
        """Choose the host's TCP algorithm. Unlike a sysctl, a route can name any."""
        _ip(host, [f"route replace {address(host).rpartition('.')[0]}.0/24 dev eth0 congctl {algorithm}"])

    @contextmanager
    def limited(self, host: int, mbits: int, queue_ms: int) -> Generator[None]:
        """Limit both directions of the host's link to `mbits` Mbit/s with tc-tbf(8)."""
        burst = "500kb" if mbits >= 1000 else "80kb"
        tbf = ("tbf", "rate", f"{mbits}mbit", "burst", burst, "latency", f"{queue_ms}ms")
        with ExitStack() as stack:
            self._limits[host] = tbf
            stack.callback(self._limits.pop, host)
            for side, device in ((host, _device(host)), (CLIENT, f"veth{host}")):
                _run("tc", *_in(side), "qdisc", "add", "dev", device, "root", *tbf)
                stack.callback(_run, "tc", *_in(side), "qdisc", "delete", "dev", device, "root")
            yield

    @contextmanager
    def dropping(self, receiver: int, filters: Sequence[str]) -> Generator[None]:
        """Silently drop the packets for `receiver` that match any of the tc-u32(8) filters."""
        device = f"veth{receiver}"
        _run("tc", "qdisc", "replace", "dev", device, "root", "handle", "1:", "htb", "default", "2")
        try:
            commands = [
                f"class add dev {device} parent 1: classid 1:1 htb rate {FAST} quantum 60000",
                f"qdisc add dev {device} parent 1:1 pfifo limit 0",
                *(
                    f"filter add dev {device} protocol ip parent 1: u32 match {rule} flowid 1:1"
                    for rule in filters
                ),
            ]
            if receiver in self._limits:
                commands += [
                    f"class add dev {device} parent 1: classid 1:2 htb rate {FAST} quantum 60000",
                    f"qdisc add dev {device} parent 1:2 {' '.join(self._limits[receiver])}",
                ]
            _batch(("tc", "-batch", "-"), commands)
            yield
        finally:
            self._restore(receiver, CLIENT, device)

    def _point(self, links: Sequence[tuple[int, int]], hardware: Callable[[int], str]) -> None:
        for sender in sorted({sender for sender, _ in links}):
            _ip(
                sender,
                [
                    _neighbor_command(sender, receiver, hardware(receiver))
                    for source, receiver in links
                    if source == sender
                ],
            )


def read_link_bytes() -> Counter[tuple[str, int]]:
    """Return the bytes that each host has "sent" and "received", without those that tbf dropped."""
    counts = Counter[tuple[str, int]]()
    for link in json.loads(
        subprocess.check_output(["ip", "-json", "-stats", "link", "show", "type", "veth"])
    ):
        host = int(link["ifname"].removeprefix("veth"))
        counts["sent", host] = link["stats64"]["rx"]["bytes"]  # This is the bridge's end of the link.
        counts["received", host] = link["stats64"]["tx"]["bytes"]
    return counts


def length_filters(bytes_max: int) -> list[str]:
    """Return filters for longer IP packets. A lower MTU would not stop segments that the kernel has merged.

    A filter only compares bits. A number is larger if it has a one in the highest bit that differs.
    """
    bits = (1 << position for position in range(16))
    return [
        f"u16 {(bytes_max | bit) & -bit:#x} {0xFFFF & -bit:#x} at 2" for bit in bits if not bytes_max & bit
    ]


def address(host: int) -> str:
    return f"10.77.0.{host or 254}"


def _mac_address(host: int) -> str:
    return f"02:00:00:00:00:{host:02x}"


def _namespace(host: int) -> str:
    return f"host-{host}"


def _device(host: int) -> str:
    return "eth0" if host else "br0"


def _in(host: int) -> tuple[str, ...]:
    return ("-netns", _namespace(host)) if host else ()


def _neighbor_command(host: int, peer: int, hardware: str) -> str:
    """Return the command for a permanent neighbor entry, so that ARP cannot undo a cut."""
    return f"neighbour replace {address(peer)} lladdr {hardware} dev {_device(host)} nud permanent"


def _ip(host: int, lines: Sequence[str]) -> None:
    _batch(("ip", *_in(host), "-batch", "-"), lines)


def _batch(command: Sequence[str], lines: Sequence[str]) -> None:
    _run(*command, text="\n".join(lines) + "\n")


def _run(*command: str, text: str = "") -> None:
    result = subprocess.run(command, input=text, capture_output=True, text=True, check=False)
    if result.returncode:
        raise OSError(f"{' '.join(command)} failed: {result.stderr.strip() or result.stdout.strip()}")


def _set_namespace(fd: int) -> None:
    if ctypes.CDLL(None, use_errno=True).setns(fd, 0):
        raise OSError(ctypes.get_errno(), "cannot enter the network namespace")
