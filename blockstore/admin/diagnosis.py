"""The checks behind `blockstore doctor`.

This module performs no I/O; `diagnosis_driver.py` collects the inputs. Each check yields findings with one of
three verdicts: `ok`, `advice` (the setup works but could be faster or safer) or `problem` (something is
broken or data is at risk). A finding describes the situation and, unless it is `ok`, names the next step.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Literal

from blockstore.admin.node_info import NodeVitals
from blockstore.codec.feature_level import LEVEL
from blockstore.codec.messages import Fact, Status
from blockstore.errors import NO_INODES_REMEDY, BlockStoreError
from blockstore.formatting import format_gib
from blockstore.ids import KiB, MiB
from blockstore.placement.reserves import reserve_bytes, unusable_bytes

FindingVerdict = Literal["ok", "advice", "problem"]
SEVERITIES: dict[FindingVerdict, int] = {"ok": 0, "advice": 1, "problem": 2}
"""The exit code of `blockstore doctor` for each verdict. The worst finding decides."""

PYTHON_MIN = (3, 15)
PORTABLE = "portable"
"""The name of the erasure coding kernel that needs no native library."""

DISKS_NAMED_MAX = 12
"""Limit for the disks that one finding names."""

CLOCK_ADVICE_SECONDS = 2.0
"""A response can take one full attempt (1.5 s), which limits how precisely a clock offset is measured."""

CLOCK_PROBLEM_SECONDS = 3_600.0
"""Certificates tolerate a day of skew, but an hour already makes `--at` pick the wrong snapshot."""


@dataclass(frozen=True, slots=True)
class DiagnosticFinding:
    """The result of one check, with a description and the recommended next step."""

    check: str  # The name of the check.
    verdict: FindingVerdict
    what: str
    next_step: str = ""


@dataclass(frozen=True, slots=True)
class LocalMachine:
    """The platform and resource limits of this machine."""

    system: str  # "Linux"
    python: tuple[int, ...]
    implementation: str  # "CPython"
    erasure_kernel: str
    descriptors_max: int  # The hard limit, or 0 if unknown.
    socket_buffer_bytes_max: int  # 0 if unknown.


@dataclass(frozen=True, slots=True)
class DiskDirectoryInfo:
    """The free space and capabilities of a store's disk directory."""

    path: str
    free_bytes: int = 0
    total_bytes: int = 0
    can_write_directly: bool = True
    error: str = ""  # Why the directory could not be inspected.
    unreliable: str = ""  # The file system type and the guarantee it lacks, if it is unreliable.
    reclaimable_bytes: int | None = None  # The store's garbage on this file system, if it is known.
    is_out_of_inodes: bool = False


@dataclass(frozen=True, slots=True)
class DiskFileSystem:
    """The file system that holds a disk."""

    name: str
    file_system: str  # "" if unknown.
    is_on_root: bool = False
    is_default: bool = False  # The disk is inside its node's directory, as in `dev`.


def worst_severity(findings: Iterable[DiagnosticFinding]) -> int:
    """Return the highest numeric severity among the findings, or 0 if there are none."""
    return max((SEVERITIES[finding.verdict] for finding in findings), default=0)


def finding_from_error(
    check: str, error: BlockStoreError, verdict: FindingVerdict = "problem"
) -> DiagnosticFinding:
    """Build a finding from an error's message and suggested next step."""
    return DiagnosticFinding(check, verdict, str(error), error.next_step)


# --- Checks of this machine


def check_machine(
    machine: LocalMachine, descriptors_needed: int, socket_buffer_needed: int, *, has_nodes: bool
) -> Iterator[DiagnosticFinding]:
    """Check Python and the erasure coding kernel, and the resource limits if nodes run on this machine."""
    yield _check_python(machine)
    yield check_kernel("erasure", "This machine", machine.erasure_kernel)
    if has_nodes:
        yield check_descriptors(
            "descriptors", "A node on this machine", machine.descriptors_max, descriptors_needed
        )
        yield _check_socket_buffers(machine.socket_buffer_bytes_max, socket_buffer_needed)


def _check_python(machine: LocalMachine) -> DiagnosticFinding:
    """Return a finding on whether the Python version and the platform are supported."""
    version = ".".join(map(str, machine.python))
    description = f"{machine.implementation} {version} on {machine.system}"
    if machine.python[:2] < PYTHON_MIN:
        return DiagnosticFinding(
            "python", "problem", f"Running on {description}.", "Install Python 3.15 or newer."
        )
    if (machine.system, machine.implementation) != ("Linux", "CPython"):
        step = "Use Linux and CPython for important data. Other platforms are not tested."
        return DiagnosticFinding("python", "advice", f"Running on {description}.", step)
    return DiagnosticFinding("python", "ok", f"Running on {description}.")


def check_kernel(check: str, subject: str, kernel: str) -> DiagnosticFinding:
    """Return a finding on whether erasure coding uses ISA-L or the slow portable kernel."""
    if kernel == PORTABLE:
        return DiagnosticFinding(
            check,
            "advice",
            f"{subject} does not have the ISA-L library, so erasure coding is about 70 times slower.",
            "Install pyeclib (its wheel includes ISA-L) or the system package libisal2.",
        )
    return DiagnosticFinding(check, "ok", f"{subject} uses {kernel} for erasure coding.")


def check_descriptors(check: str, subject: str, limit: int, needed: int) -> DiagnosticFinding:
    """Return a finding on whether the limit on open files is high enough."""
    if 0 < limit < needed:
        return DiagnosticFinding(
            check,
            "advice",
            f"{subject} is limited to {limit:,} open files. A node with many disks and clients needs up to "
            f"{needed:,}.",
            f"Raise the hard limit with LimitNOFILE={needed} in the systemd unit, or with `ulimit -Hn`.",
        )
    return DiagnosticFinding(check, "ok", f"{subject} has a sufficient limit on open files.")


def _check_socket_buffers(limit: int, needed: int) -> DiagnosticFinding:
    """Return a finding on whether the system allows large enough socket buffers."""
    if 0 < limit < needed:
        return DiagnosticFinding(
            "socket-buffers",
            "advice",
            f"Socket buffers are limited to {limit // KiB:,} KiB. Raising the limit to {needed // MiB} MiB "
            "halves the CPU time of large transfers between clients and nodes on this machine.",
            f"Run `sysctl -w net.core.wmem_max={needed} net.core.rmem_max={needed}`, and add these settings "
            "to /etc/sysctl.d.",
        )
    return DiagnosticFinding("socket-buffers", "ok", "The socket buffer limits are sufficient.")


# --- Checks of disk directories


def check_disks(disks: Sequence[DiskDirectoryInfo]) -> Iterator[DiagnosticFinding]:
    """Yield findings on the disks' accessibility, file system, free space and O_DIRECT support."""
    for disk in disks:
        if disk.error:
            step = "Mount the disk at this path, and give this user read and write access."
            yield DiagnosticFinding("disk", "problem", f"Cannot use {disk.path}: {disk.error}.", step)
            continue
        if disk.unreliable:
            step = "Move the store to a local disk. To share it between machines, run a node or use backups."
            yield DiagnosticFinding("file-system", "advice", f"{disk.path} is on {disk.unreliable}.", step)
        yield check_disk_space(disk)
    slow = [disk.path for disk in disks if not disk.can_write_directly]
    if slow:
        message = (
            f"The file system of {', '.join(slow)} does not support O_DIRECT, so large writes are slower."
        )
        yield DiagnosticFinding("direct-writes", "advice", message, "Use ext4 or XFS on a local disk.")
    elif disks:
        yield DiagnosticFinding("direct-writes", "ok", "Large writes bypass the page cache (O_DIRECT).")


def check_disk_space(disk: DiskDirectoryInfo) -> DiagnosticFinding:
    """Return a finding on the free space. Garbage counts as free, unless only the reserve is left."""
    free = f"{disk.path} has {format_gib(disk.free_bytes)} free of {format_gib(disk.total_bytes)}"
    available = disk.free_bytes + (disk.reclaimable_bytes or 0)
    if disk.reclaimable_bytes:
        free += f" (and about {format_gib(disk.reclaimable_bytes)} reclaimable)"
    hint = (
        " Some used space may be reclaimable: see `blockstore df`." if disk.reclaimable_bytes is None else ""
    )
    if disk.is_out_of_inodes:
        return DiagnosticFinding(
            "free-space", "problem", f"{free}, but can create no files.", NO_INODES_REMEDY
        )
    if available <= unusable_bytes(disk.total_bytes) or disk.free_bytes <= reserve_bytes(disk.total_bytes):
        step = (
            "Add disks, or delete data from the store or the file system. The store reserves the "
            "remaining space because deleting data also requires writes."
        )
        return DiagnosticFinding("free-space", "problem", f"{free} and accepts no new data.", step + hint)
    if available < disk.total_bytes // 10:
        return DiagnosticFinding(
            "free-space", "advice", f"{free}.", f"Add disks before the space runs out.{hint}"
        )
    return DiagnosticFinding("free-space", "ok", f"{free}.")


def check_shared_file_systems(disks: Sequence[DiskFileSystem]) -> Iterator[DiagnosticFinding]:
    """Yield a finding for each file system that holds several disks, and one for the disks on `/`."""
    by_file_system: dict[str, list[DiskFileSystem]] = {}
    for disk in disks:
        by_file_system.setdefault(disk.file_system, []).append(disk)
    for file_system, sharing in by_file_system.items():
        if file_system and len(sharing) > 1:
            yield _sharing_finding(
                "shared-file-system",
                "These disks share one file system, so they share its space and fail together",
                sharing,
                "Put each disk on a file system of its own.",
            )
    if on_root := [disk for disk in disks if disk.is_on_root]:
        yield _sharing_finding(
            "root-file-system",
            "These disks are on the root file system of their machine",
            on_root,
            "If a disk should be mounted there, stop the node, move the directory's files to that disk, and "
            "mount it.",
        )


def _sharing_finding(check: str, what: str, disks: Sequence[DiskFileSystem], step: str) -> DiagnosticFinding:
    """Return a finding that names the disks. It is only a note if no directory was chosen as a disk."""
    names = ", ".join(disk.name for disk in disks[:DISKS_NAMED_MAX])
    more = f" and {len(disks) - DISKS_NAMED_MAX} more" if len(disks) > DISKS_NAMED_MAX else ""
    if all(disk.is_default for disk in disks):
        return DiagnosticFinding(check, "ok", f"{what}: {names}{more}.")
    return DiagnosticFinding(check, "advice", f"{what}: {names}{more}.", step)


def list_file_systems(nodes: Sequence[NodeVitals]) -> list[DiskFileSystem]:
    """Return the disks whose file systems the nodes report."""
    return [
        DiskFileSystem(
            f"disk {disk} of node {node.told.node}",
            file_system,
            is_on_root=bool(file_system) and file_system == node.told.root_file_system,
            is_default=is_inside,
        )
        for node in nodes
        for disk, file_system, is_inside in node.told.file_systems
    ]


# --- Checks of a running store


def check_status(status: Status) -> Iterator[DiagnosticFinding]:
    """Yield the status summary, then each failed health check that is not muted and needs a decision."""
    unmuted = (check for check in status.facts if not check.muted_until)
    active = [check for check in unmuted if check.severity != "info" or check.code == "policy-below-default"]
    verdict: FindingVerdict = "problem" if status.severity == 2 else "advice" if active else "ok"
    step = "See the health checks below. docs/reference/health.md explains each code." if active else ""
    yield DiagnosticFinding("data", verdict, status.sentence, step)
    for check in active:
        yield DiagnosticFinding(
            check.code,
            "problem" if check.severity == "danger" else "advice",
            check.what,
            format_advice(check),
        )


def check_level(cluster_level: int, nodes: Sequence[NodeVitals]) -> DiagnosticFinding:
    """Compare the feature levels of this client, the cluster and each node that responded."""
    newest = max((LEVEL, *(node.told.level for node in nodes)))
    message = f"The cluster is at feature level {cluster_level}, and this client supports level {LEVEL}."
    if cluster_level < newest:
        step = (
            f"The cluster moves to level {newest} when every node supports it. Run `blockstore cluster "
            "upgrade-check` to see which node to upgrade next."
        )
        return DiagnosticFinding("feature-level", "advice", message, step)
    if cluster_level > LEVEL:
        return DiagnosticFinding(
            "feature-level", "advice", message, "Upgrade this client to the release that the nodes run."
        )
    return DiagnosticFinding(
        "feature-level", "ok", f"The cluster and this client are at feature level {LEVEL}."
    )


def format_advice(fact: Fact) -> str:
    """Return the advice of a health check, expanding the bare "None." into a complete sentence."""
    return "No action is needed." if fact.advice == "None." else fact.advice


def check_administrators(n_admins: int) -> DiagnosticFinding:
    """Advise creating a spare credential unless more than one has the admin role."""
    if n_admins > 1:
        return DiagnosticFinding("administrators", "ok", f"{n_admins} credentials have the admin role.")
    return DiagnosticFinding(
        "administrators",
        "advice",
        "Only one credential has the admin role.",
        "Create a spare with `blockstore credential create NAME --role admin`, and store it in a different "
        "place.",
    )


def check_nodes(
    nodes: Sequence[NodeVitals], release: str, descriptors_needed: int, unreachable: Sequence[int] = ()
) -> Iterator[DiagnosticFinding]:
    """Check the releases, clocks and limits that the nodes report.

    `release` is the release of this client. `unreachable` lists the nodes that did not respond.
    """
    if unreachable:
        subject = f"Node{'' if len(unreachable) == 1 else 's'} {', '.join(map(str, unreachable))}"
        message = (
            f"{subject} did not respond, so the following checks do not cover "
            f"{'it' if len(unreachable) == 1 else 'them'}."
        )
        yield DiagnosticFinding(
            "nodes", "advice", message, "Start the offline nodes and run this command again."
        )
    if not nodes:
        return
    yield from _check_releases(nodes, release)
    yield _check_clocks(nodes)
    for node in nodes:
        subject = f"Node {node.told.node}"
        for finding in (
            check_kernel("erasure", subject, node.told.erasure_kernel),
            check_descriptors("descriptors", subject, node.told.descriptors_max, descriptors_needed),
        ):
            if finding.verdict != "ok":
                yield finding


def _check_releases(nodes: Sequence[NodeVitals], release: str) -> Iterator[DiagnosticFinding]:
    """Yield a finding on whether all nodes and this client run the same release."""
    releases = sorted({node.told.release for node in nodes})
    if len(releases) > 1:
        summary = "; ".join(
            f"{node_release}: node "
            f"{', '.join(str(node.told.node) for node in nodes if node.told.release == node_release)}"
            for node_release in releases
        )
        step = "Upgrade all nodes to the newest release, one at a time."
        yield DiagnosticFinding("releases", "advice", f"The nodes run different releases ({summary}).", step)
    elif releases != [release]:
        message = f"The nodes run release {releases[0]}, but this client runs {release}."
        yield DiagnosticFinding("releases", "advice", message, "Use the same release on clients and nodes.")
    else:
        yield DiagnosticFinding("releases", "ok", f"The nodes and this client run release {release}.")


def _check_clocks(nodes: Sequence[NodeVitals]) -> DiagnosticFinding:
    """Return a finding on the largest clock skew between a node and this machine."""
    worst = max(nodes, key=lambda node: abs(node.ahead_seconds))
    seconds = abs(worst.ahead_seconds)
    if seconds < CLOCK_ADVICE_SECONDS:
        return DiagnosticFinding(
            "clocks", "ok", f"The nodes' clocks are within {seconds:.1f} s of this machine's clock."
        )
    direction = "ahead of" if worst.ahead_seconds > 0 else "behind"
    return DiagnosticFinding(
        "clocks",
        "problem" if seconds >= CLOCK_PROBLEM_SECONDS else "advice",
        f"The clock of node {worst.told.node} is {seconds:,.0f} s {direction} this machine's clock. A wrong "
        "clock affects snapshot timestamps, but not data safety.",
        "Run chrony or systemd-timesyncd on every machine, including this one.",
    )
