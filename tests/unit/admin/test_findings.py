"""Thresholds and messages of `blockstore doctor`."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import replace

import pytest

from blockstore.admin.diagnosis import (
    DiagnosticFinding,
    DiskDirectoryInfo,
    LocalMachine,
    check_disks,
    check_machine,
    check_nodes,
    check_status,
    finding_from_error,
    worst_severity,
)
from blockstore.admin.node_info import NodeVitals
from blockstore.codec.messages import Fact, Status, Vitals
from blockstore.errors import NotFound
from blockstore.ids import GiB, KiB, MiB, NodeId

GOOD = LocalMachine("Linux", (3, 15, 0), "CPython", "isa-l", 16_384, 4 * MiB)


def of(findings: Iterable[DiagnosticFinding], check: str) -> DiagnosticFinding:
    [result] = (finding for finding in findings if finding.check == check)
    return result


def machine(**changes: object) -> list[DiagnosticFinding]:
    return list(check_machine(replace(GOOD, **changes), 16_384, 4 * MiB, has_nodes=True))  # type: ignore[arg-type]


def test_the_worst_finding_decides() -> None:
    ok, advice, problem = (DiagnosticFinding("x", verdict, "") for verdict in ("ok", "advice", "problem"))
    result = [
        worst_severity(some) for some in ([], [ok], [ok, advice, ok], [problem, advice], [advice, problem])
    ]
    assert result == [0, 0, 1, 2, 2]


@pytest.mark.parametrize(
    ("check", "changes", "verdict", "says"),
    [
        ("python", {}, "ok", "CPython 3.15.0 on Linux"),
        ("python", {"python": (3, 10, 9)}, "problem", "CPython 3.10.9"),
        ("python", {"python": (4, 0, 0)}, "ok", "4.0.0"),
        ("descriptors", {}, "ok", "open files"),
        ("descriptors", {"descriptors_max": 16_383}, "advice", "16,383 .* 16,384"),
        ("socket-buffers", {}, "ok", "buffer"),
        ("socket-buffers", {"socket_buffer_bytes_max": 208 * KiB}, "advice", "208 KiB.* 4 MiB"),
        ("socket-buffers", {"socket_buffer_bytes_max": 4 * MiB - 1}, "advice", " 4 MiB"),
        ("socket-buffers", {"socket_buffer_bytes_max": 0}, "ok", ""),
        ("erasure", {}, "ok", "isa-l"),
    ],
)
def test_machine_findings(check: str, changes: dict[str, object], verdict: str, says: str) -> None:
    result = of(machine(**changes), check)
    assert result.verdict == verdict
    assert re.search(says, result.what)
    assert bool(result.next_step) == (verdict != "ok")


RESERVE = 12 * GiB  # Of 1,000 GiB, including the workspace.


@pytest.mark.parametrize(
    ("free", "verdict"),
    [
        (100 * GiB, "ok"),
        (100 * GiB - 1, "advice"),
        (RESERVE + 1, "advice"),
        (RESERVE, "problem"),
        (0, "problem"),
    ],
)
def test_free_space_thresholds(free: int, verdict: str) -> None:
    result = of(check_disks([DiskDirectoryInfo("/a", free, 1_000 * GiB)]), "free-space")
    assert (result.verdict, result.what.startswith(f"/a has {free / GiB:,.1f} GiB free of 1,000.0 GiB")) == (
        verdict,
        True,
    )


@pytest.mark.parametrize(
    ("free", "garbage", "verdict"), [(11, 200, "ok"), (11, 50, "advice"), (9, 200, "problem")]
)
def test_garbage_counts_as_free_space(free: int, garbage: int, verdict: str) -> None:
    disk = DiskDirectoryInfo("/a", free * GiB, 1_000 * GiB, reclaimable_bytes=garbage * GiB)
    assert of(check_disks([disk]), "free-space").verdict == verdict


def test_every_disk_is_checked() -> None:
    locations = [
        DiskDirectoryInfo("/a", 90 * GiB, 100 * GiB),
        DiskDirectoryInfo("/b", error="it is not mounted"),
        DiskDirectoryInfo("/c", 90 * GiB, 100 * GiB, can_write_directly=False),
        DiskDirectoryInfo("/d", 0, 100 * GiB, can_write_directly=False),
    ]
    result = list(check_disks(locations))
    assert [(entry.check, entry.verdict) for entry in result] == [
        ("free-space", "ok"), ("disk", "problem"), ("free-space", "ok"), ("free-space", "problem"),
        ("direct-writes", "advice"),
    ]  # fmt: skip
    assert "/b: it is not mounted" in result[1].what
    assert "/c, /d" in result[4].what
    assert [entry.check for entry in check_disks(locations[:1])] == ["free-space", "direct-writes"]
    assert list(check_disks([])) == []


def node(number: int, ahead: float = 0.0, release: str = "2", files: int = 16_384) -> NodeVitals:
    return NodeVitals(Vitals(NodeId(number), release, 0.0, "", "3.11", "isa-l", files), ahead)


@pytest.mark.parametrize(
    ("ahead", "verdict", "says"),
    [
        (1.9, "ok", "1.9 s"),
        (2.0, "advice", "node 2 is 2 s ahead"),
        (-30.0, "advice", "node 2 is 30 s behind"),
        (3_599.0, "advice", "3,599 s ahead of"),
        (-3_600.0, "problem", "3,600 s behind"),
    ],
)
def test_clocks_of_nodes(ahead: float, verdict: str, says: str) -> None:
    result = of(check_nodes([node(1, 0.5), node(2, ahead), node(3, -0.5)], "2", 16_384), "clocks")
    assert (result.verdict, says in result.what) == (verdict, True), result.what


def test_releases_of_nodes_and_of_this_program() -> None:
    def look(*releases: str) -> DiagnosticFinding:
        nodes = [node(number, release=release) for number, release in enumerate(releases, 1)]
        return of(check_nodes(nodes, "2", 16_384), "releases")

    assert look("2", "2").verdict == "ok"
    assert re.search(r"release 1\b.* client .*2", look("1", "1").what)
    assert "(1: node 2; 2: node 1, 3)" in look("2", "1", "2").what
    assert list(check_nodes([], "2", 16_384)) == []
    [silent, *others] = check_nodes([node(1)], "2", 16_384, [2, 3])
    assert silent.what.startswith("Nodes 2, 3 ")
    assert others
    few = of(check_nodes([node(1), node(7, files=1_024)], "2", 16_384), "descriptors")
    assert re.match(r"Node 7 .* 1,024 ", few.what)


def test_muted_and_info_checks_are_not_findings() -> None:
    def look(level: int, *facts: Fact) -> list[tuple[str, str]]:
        status = Status("lab", 1, NodeId(1), 1, (), (), facts, "All is said.", level)
        return [(entry.check, entry.verdict) for entry in check_status(status)]

    down = Fact("node-down", "danger", "Down.", 0.0, "", "", "Start it.")
    muted = Fact("disk-full", "danger", "Full.", 0.0, "", "", "Add.", "1", 9.0, "root")
    info = Fact("kept-once", "info", "Once.", 0.0, "", "", "")
    assert look(0, muted, info) == [("data", "ok")]
    assert look(2, muted, down) == [("data", "problem"), ("node-down", "problem")]


def test_error_finding_includes_next_step() -> None:
    error = NotFound("bucket 'x'")
    assert finding_from_error("store", error) == DiagnosticFinding(
        "store", "problem", str(error), error.next_step
    )
    assert finding_from_error("store", error, "advice").verdict == "advice"
