"""Names and ports of the nodes that share a machine."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from blockstore.codec.messages import NodeView
from blockstore.control.transactions.commands import check_machine
from blockstore.daemon.setup import machine_name
from blockstore.daemon.setup.node_directory import NodeDirectory
from blockstore.daemon.setup.per_disk import NodeAddresses, choose_names, join_per_disk
from blockstore.errors import InvalidRequest, NotAStore


@pytest.mark.parametrize(
    ("disks", "taken", "expected"),
    [
        (["/mnt/a", "/mnt/b"], [], ["a", "b"]),
        (["/mnt/a/data", "/mnt/b/data"], [], ["a-data", "b-data"]),
        (["/mnt/c/data"], ["data"], ["c-data"]),
        (["/mnt/My Disk", "/mnt/My.Disk"], [], ["My_Disk-1", "My_Disk-2"]),
    ],
)
def test_node_is_named_after_its_disk(disks, taken, expected) -> None:
    assert list(choose_names([Path(disk) for disk in disks], taken).values()) == expected


@given(st.sets(st.lists(st.text("ab -é.", min_size=1, max_size=2), max_size=3).map(lambda p: Path("/", *p))))
def test_names_are_distinct_and_need_no_escaping(disks) -> None:
    names = list(choose_names(sorted(disks), {"a", "disk"}).values())
    assert len({*names, "a", "disk"}) == len(disks) + 2
    assert all(re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_-]*", name) for name in names)


def test_all_ports_shift_together() -> None:
    first = NodeAddresses("[::]:7440", "host:17440", 7445, "0.0.0.0:7442")
    assert first.shifted(20) == NodeAddresses("[::]:7460", "host:17460", 7465, "0.0.0.0:7462")
    with pytest.raises(InvalidRequest):
        first.shifted(50_000)


@pytest.mark.parametrize("disks", [[], ["a", "a"], ["a", "link"], ["a", "a/b"], ["."], ["b", "used"]])
def test_unusable_disks_are_refused_before_any_change(tmp_path: Path, disks) -> None:
    (tmp_path / "link").symlink_to("a")
    (tmp_path / "used").mkdir()
    (tmp_path / "used" / "photo.jpg").touch()
    with pytest.raises((InvalidRequest, NotAStore)):
        join_per_disk(
            tmp_path / "nodes", store="tcp://", credentials=None, addresses=NodeAddresses("127.0.0.1:7440"),
            disks=[tmp_path / disk for disk in disks], zone=(), machine="m",
        )  # fmt: skip
    assert {path.name for path in tmp_path.iterdir()} == {"link", "used"}


@pytest.mark.parametrize("host", ["node-1.example.org", "Küche PC", "(none)", ""])
def test_every_host_name_gives_a_valid_machine_name(host: str, monkeypatch) -> None:
    monkeypatch.setattr(machine_name.socket, "gethostname", lambda: host)
    check_machine(name := machine_name.choose_machine_name(None))
    assert (name == host) == (host == "node-1.example.org")


def test_damaged_machine_file_is_reported(tmp_path: Path) -> None:
    directory = NodeDirectory(tmp_path)
    assert machine_name.read_machine_name(directory) == ""
    for content in ("", "[]", '{"name": 3}', '{"name": "a b"}'):
        (tmp_path / "machine.json").write_text(content)
        with pytest.raises(NotAStore, match=r"machine\.json"):
            machine_name.read_machine_name(directory)


def test_names_that_contradict_boot_ids_are_reported() -> None:
    def conflicts(host_id: str, machine: str) -> str:
        other = NodeView(1, "h", 1, "", host_id, (), True, (), "", machine)
        own = NodeView(2, "h", 2, "", "boot-a 7", (), False, (), "", "debian")
        return " ".join(machine_name.find_name_conflicts([other, own], 2))

    assert conflicts("boot-a 8", "debian") == conflicts("boot-b 7", "other") == ""
    assert "set-machine 1 debian" in conflicts("boot-a 7", "")
    assert "set-machine 2 NAME" in conflicts("boot-b 7", "debian")
