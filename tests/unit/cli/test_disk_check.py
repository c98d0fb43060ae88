"""The warning and the question about disks that share a file system."""

from __future__ import annotations

import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from blockstore.daemon.setup import shared_file_systems
from blockstore.daemon.setup.shared_file_systems import describe_shared_file_systems
from blockstore.runtime.machine import file_system_id
from blockstore.runtime.machine.file_system_id import find_mount_device, read_file_system_id
from blockstore_cli import output
from blockstore_cli.cluster import disk_check
from blockstore_cli.cluster.commands import init


@pytest.fixture
def disks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A directory in which `one` and `two` are file systems, and everything else is on the root."""

    def read_id(path: Path | str) -> str:
        return next((name for name in ("one", "two") if Path(path).is_relative_to(tmp_path / name)), "root")

    for name in ("one", "two"):
        (tmp_path / name).mkdir()
    monkeypatch.setattr(shared_file_systems, "read_file_system_id", read_id)
    monkeypatch.setattr(shared_file_systems, "SOCKETS", tmp_path / "no sockets")
    return tmp_path


def create_node(directory: Path, *disks: Path, answer: str = "", options: tuple[str, ...] = ()):
    arguments = [str(directory), "--plain", *options, *(f"--disk={disk}" for disk in disks)]
    return CliRunner().invoke(init, arguments, input=answer)


def test_subvolumes_have_the_device_of_their_mount() -> None:
    mounts = ["3 1 8:1 / / rw - ext4 /dev/sda1 rw", "31 3 0:40 /a /a rw - btrfs /dev/sdb rw", ""]
    mounts.append("32 3 0:40 /b /b rw - btrfs /dev/sdb rw")
    devices = [find_mount_device(["pos:\t0", f"mnt_id:\t{mount}"], mounts) for mount in (3, 31, 32, 4)]
    assert devices == ["8:1", "0:40", "0:40", ""]


def test_equal_devices_of_other_machines_differ(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "link").symlink_to("/proc")
    here = read_file_system_id(tmp_path)
    assert "" != here != read_file_system_id(tmp_path / "link") == read_file_system_id("/proc")
    assert read_file_system_id(tmp_path / "missing") == ""
    (tmp_path / "boot").write_text("another machine")
    monkeypatch.setattr(file_system_id, "BOOT_ID", tmp_path / "boot")
    assert read_file_system_id(tmp_path) not in ("", here)


def test_each_kind_of_sharing_is_reported(disks: Path) -> None:
    def warnings(*names: str) -> list[str]:
        return describe_shared_file_systems([disks / name for name in names], disks / "nodes" / "new")

    (disks / "link").symlink_to(disks / "one")
    assert warnings("one/a", "two/a") == []
    assert len(warnings("one/a", "link/b", "two/a")) == 2
    assert "root file system" in warnings("unmounted")[0]
    assert create_node(disks / "nodes" / "stopped", disks / "one" / "a").exit_code == 0
    assert "disk 1 of node 1" in warnings("one/b")[0]
    assert warnings("one/a") == [], "a repeated command names a disk that exists already"


def test_without_a_terminal_there_is_only_a_warning(disks: Path) -> None:
    result = create_node(disks / "node", disks / "one" / "a", disks / "one" / "b")
    assert result.exit_code == 0
    assert "shares a file system" in result.output


@pytest.mark.parametrize(("answer", "options", "code"), [("n\n", (), 1), ("y\n", (), 0), ("", ("--yes",), 0)])
def test_terminal_is_asked(
    disks: Path, monkeypatch: pytest.MonkeyPatch, answer: str, options: tuple[str, ...], code: int
) -> None:
    terminal = SimpleNamespace(stdin=SimpleNamespace(isatty=lambda: True), stderr=sys.stderr)
    for module in (disk_check, output):
        monkeypatch.setattr(module, "sys", terminal)
    assert create_node(disks / "node", disks / "unmounted", answer=answer, options=options).exit_code == code
    assert (disks / "node").exists() == (code == 0)


def test_disk_of_another_cluster_with_the_same_name_hides_no_warning(tmp_path: Path, monkeypatch) -> None:
    disks = [("disk 3", tmp_path), ("disk 3", Path("/proc"))]
    monkeypatch.setattr(f"{describe_shared_file_systems.__module__}.read_machine_disks", lambda _: disks)
    [warning] = describe_shared_file_systems([tmp_path / "new"], tmp_path / "node")
    assert "disk 3" in warning
