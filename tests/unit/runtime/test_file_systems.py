"""Warnings about unsuitable file systems, tested with a fake mount table."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

import blockstore
from blockstore.admin.diagnosis_driver import examine
from blockstore.runtime.machine import file_systems
from blockstore.runtime.machine.file_systems import find_mount_type
from tests.unit.mentions import mentions


@pytest.fixture
def mounted(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    """A directory on NFS."""
    mounts, device = tmp_path / "mountinfo", os.stat(tmp_path).st_dev
    mounts.write_text(
        "22 28 0:9999 / /proc rw,nosuid shared:12 - proc proc rw\n"
        f"95 28 {os.major(device)}:{os.minor(device)} / /home rw shared:50 master:1 - nfs4 nas:/home rw\n"
    )
    monkeypatch.setattr(file_systems, "MOUNTS", mounts)
    return tmp_path / "data"


def warned(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [entry.getMessage() for entry in caplog.records if entry.name == "blockstore.file_system"]


def test_store_on_nfs_warns_once(mounted: Path, caplog: pytest.LogCaptureFixture) -> None:
    with blockstore.open(mounted) as store:
        store.create_bucket("b").put("k", b"v")
        with blockstore.open(mounted) as again:  # a client of the first
            assert again.bucket("b").get("k") == b"v"
    (warning,) = warned(caplog)
    assert warning == mentions(mounted, "nfs4", "lock")
    with blockstore.open(mounted, read_only=True):
        assert len(warned(caplog)) == 1
    (result,) = (entry for entry in examine(str(mounted)) if entry.check == "file-system")
    assert (result.verdict, "nfs4" in result.what) == ("advice", True)


def test_several_disks_on_nfs_warn_once(mounted: Path, caplog: pytest.LogCaptureFixture) -> None:
    with blockstore.open([mounted / "a", mounted / "b"]):
        assert len(warned(caplog)) == 1


def test_local_disk_causes_no_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    with blockstore.open(tmp_path / "data"):
        assert warned(caplog) == []


def test_the_type_is_that_of_the_device() -> None:
    """Options before the dash may be none or several."""
    mounts = [
        "28 1 8:1 / / rw,relatime - ext4 /dev/sda1 rw",
        "95 28 0:53 / /mnt/a\\040dash\\040-\\040b rw shared:50 master:1 - cifs //nas/a rw",
    ]
    assert [find_mount_type(os.makedev(*entry), mounts) for entry in ((8, 1), (0, 53), (0, 54))] == [
        "ext4",
        "cifs",
        "",
    ]
