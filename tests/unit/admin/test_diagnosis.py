from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

import pytest

from blockstore.admin import diagnosis_driver
from blockstore.admin.diagnosis import (
    DiagnosticFinding,
    DiskDirectoryInfo,
    LocalMachine,
    check_disks,
    check_machine,
    check_nodes,
    check_status,
    worst_severity,
)
from blockstore.admin.diagnosis_driver import examine
from blockstore.admin.node_info import NodeVitals
from blockstore.api import blocking
from blockstore.codec.messages import Fact, Status, Vitals
from blockstore.ids import GiB, KiB, MiB, NodeId
from blockstore.runtime.disk.directory_lock import DirectoryLock

GOOD = LocalMachine("Linux", (3, 15, 1), "CPython", "isa-l", 20_000, 4 * MiB)


def bad(findings: Iterable[DiagnosticFinding]) -> dict[str, str]:
    """Return the verdicts that are not ok, and check that their texts are sentences."""
    result = [finding for finding in findings if finding.verdict != "ok"]
    for finding in result:
        assert finding.what.endswith(".")
        assert finding.next_step.endswith(".")
    return {finding.check: finding.verdict for finding in result}


@pytest.mark.parametrize(
    ("machine", "found"),
    [
        (GOOD, {}),
        (replace(GOOD, python=(3, 14, 1)), {"python": "problem"}),
        (replace(GOOD, implementation="PyPy"), {"python": "advice"}),
        (replace(GOOD, system="Darwin"), {"python": "advice"}),
        (replace(GOOD, erasure_kernel="portable"), {"erasure": "advice"}),
        (replace(GOOD, descriptors_max=1_024), {"descriptors": "advice"}),
        (replace(GOOD, descriptors_max=0), {}),  # not known
        (replace(GOOD, socket_buffer_bytes_max=208 * KiB), {"socket-buffers": "advice"}),
    ],
)
def test_machine_verdicts(machine: LocalMachine, found: dict[str, str]) -> None:
    assert bad(check_machine(machine, 16_384, 4 * MiB, has_nodes=True)) == found


def test_daemon_limits_apply_only_with_nodes() -> None:
    poor = replace(GOOD, descriptors_max=1_024, socket_buffer_bytes_max=208 * KiB)
    assert bad(check_machine(poor, 16_384, 4 * MiB, has_nodes=False)) == {}


def test_disk_verdicts() -> None:
    roomy = DiskDirectoryInfo("/a", 50 * GiB, 100 * GiB)
    assert bad(check_disks([roomy])) == {}
    assert bad(check_disks([roomy, replace(roomy, free_bytes=5 * GiB)])) == {"free-space": "advice"}
    assert bad(check_disks([replace(roomy, free_bytes=GiB)])) == {"free-space": "problem"}
    assert bad(check_disks([replace(roomy, can_write_directly=False)])) == {"direct-writes": "advice"}
    assert bad(check_disks([DiskDirectoryInfo("/a", error="No such file or directory")])) == {
        "disk": "problem"
    }


def status(severity: int, *facts: Fact) -> Status:
    return Status("lab", 1, NodeId(1), 1, (), (), facts, "All is said.", severity)


def test_unmuted_health_warnings_become_findings() -> None:
    info = Fact("kept-once", "info", "Once.", 0.0, "", "", "Think.")
    down = Fact("node-down", "warning", "It is down.", 0.0, "", "", "Start it.")
    lost = Fact("no-owner", "danger", "Nobody.", 0.0, "", "", "Wait.")
    muted = Fact("disk-full", "warning", "It is full.", 0.0, "", "", "Add.", "1", 9.0, "root")
    assert bad(check_status(status(0, info, muted))) == {}
    assert bad(check_status(status(1, info, down))) == {"data": "advice", "node-down": "advice"}
    result = list(check_status(status(2, down, lost)))
    assert bad(result) == {"data": "problem", "node-down": "advice", "no-owner": "problem"}
    assert worst_severity(result) == 2


def test_suggested_policy_becomes_a_finding() -> None:
    suggestion = Fact("policy-below-default", "info", "One copy.", 0.0, "", "", "Raise it.")
    assert bad(check_status(status(0, suggestion))) == {"data": "advice", "policy-below-default": "advice"}


def vitals(number: int, ahead_seconds: float = 0.1, release: str = "1", kernel: str = "isa-l") -> NodeVitals:
    return NodeVitals(Vitals(NodeId(number), release, 0.0, "", "3.11", kernel, 20_000), ahead_seconds)


def test_differences_between_nodes_are_findings() -> None:
    def look(*nodes: NodeVitals) -> dict[str, str]:
        return bad(check_nodes(nodes, "1", 16_384))

    assert look(vitals(1), vitals(2, -0.5)) == {}
    assert look(vitals(1), vitals(2, -40.0)) == {"clocks": "advice"}
    assert look(vitals(1), vitals(2, 86_400.0)) == {"clocks": "problem"}
    assert look(vitals(1), vitals(2, release="2")) == {"releases": "advice"}
    assert look(vitals(1, release="2"), vitals(2, release="2")) == {"releases": "advice"}
    assert look(vitals(1), vitals(2, kernel="portable")) == {"erasure": "advice"}


def test_finding_names_subject_and_severity() -> None:
    def clock_of(*ahead: float) -> str:
        result = check_nodes([vitals(n, item) for n, item in enumerate(ahead, 1)], "1", 16_384)
        return next(finding.what for finding in result if finding.check == "clocks")

    assert "node 2 is 50 s behind" in clock_of(3.0, -50.0, 10.0)
    assert "node 3 is 7,200 s ahead" in clock_of(3.0, -50.0, 7_200.0)
    [releases] = [
        finding.what
        for finding in check_nodes([vitals(1), vitals(2, release="2"), vitals(3)], "1", 16_384)
        if finding.check == "releases"
    ]
    assert "1: node 1, 3; 2: node 2" in releases
    findings = list(check_disks([DiskDirectoryInfo("/a", error="Gone"), DiskDirectoryInfo("/b", 9, 9)]))
    assert "/a" in findings[0].what
    assert "/b" in findings[1].what
    assert [
        worst_severity(result) for result in ([], check_disks([DiskDirectoryInfo("/a", 5 * GiB, 100 * GiB)]))
    ] == [0, 1]


@pytest.mark.parametrize(
    ("free", "found"), [(10.0, {}), (9.9, {"free-space": "advice"}), (0.0, {"free-space": "problem"})]
)
def test_a_disk_is_nearly_full_when_a_tenth_is_left(free: float, found: dict[str, str]) -> None:
    assert bad(check_disks([DiskDirectoryInfo("/a", int(free * GiB), 100 * GiB)])) == found


@pytest.mark.parametrize("smaller", ["net/core/wmem_max", "net/core/rmem_max"])
def test_the_smaller_of_the_two_buffers_counts(monkeypatch: pytest.MonkeyPatch, smaller: str) -> None:
    monkeypatch.setattr(diagnosis_driver, "_read_sysctl", lambda name: 1_000 if name == smaller else 9_000)
    assert diagnosis_driver.inspect_machine().socket_buffer_bytes_max == 1_000


# --- gathering


def of_store(location: Path | str | None, environment: dict[str, str]) -> dict[str, str]:
    result = examine(None if location is None else str(location), None, environment)
    return {
        item.check: item.verdict for item in result if item.check in ("store", "data", "credentials", "disk")
    }


def test_directory_is_examined_even_if_it_cannot_be_opened(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(diagnosis_driver, "STORE_SECONDS", 0.2)
    empty_home = {"HOME": str(tmp_path)}
    assert of_store(None, empty_home) == {"store": "advice"}
    assert of_store(None, empty_home | {"BLOCKSTORE": "http://x"}) == {"store": "problem"}
    assert of_store(tmp_path / "nothing", empty_home) == {"store": "problem"}
    path = tmp_path / "store"
    with blocking.open(path):
        assert of_store(path, empty_home) == {"store": "ok", "data": "ok"}
    with DirectoryLock.take(path / "control"):  # in use by a program that does not serve
        assert of_store(path, empty_home) == {"store": "ok", "data": "advice"}
    assert of_store(path, empty_home) == {"store": "ok", "data": "ok"}
    node_file = path / "node.json"
    written = node_file.read_text()
    node_file.write_text(written.replace('"version": 1', '"version": 9'))
    assert of_store(path, empty_home) == {"store": "problem"}
    node_file.write_text(written)
    (path / "disk-1").rename(path / "elsewhere")
    assert of_store(path, empty_home) == {"disk": "problem", "store": "ok", "data": "problem"}


def test_unreachable_store_and_exposed_key_are_findings(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(diagnosis_driver, "STORE_SECONDS", 0.2)
    empty_home = {"HOME": str(tmp_path)}
    assert of_store("tcp://127.0.0.1:9", empty_home) == {"store": "problem"}
    key = tmp_path / "admin.pem"
    key.write_text("secret")
    key.chmod(0o644)
    result = of_store("tcp://127.0.0.1:9", empty_home | {"BLOCKSTORE_CREDENTIALS": str(key)})
    assert result == {"credentials": "problem"}
