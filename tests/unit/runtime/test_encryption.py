"""Detection of dm-crypt in stacks of block devices, on an imitation of sysfs, and what `doctor` reports."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from blockstore.admin.diagnosis_driver import examine
from blockstore.admin.encryption_check import check_encryption, list_encryption
from blockstore.admin.node_info import NodeVitals
from blockstore.api import blocking
from blockstore.codec.messages import Vitals
from blockstore.ids import DiskId, NodeId
from blockstore.runtime.machine import encryption
from blockstore.runtime.machine.file_system_id import BOOT_ID, compute_file_system_id

LUKS = "CRYPT-LUKS2-dd1ed269cf0e43b482e16249f07515fe-disk1"
LVM = "LVM-8pnbpLtGKTkYBsFSBCoVoOCiNuq3MqQb"


class FakeSysfs:
    def __init__(self, root: Path) -> None:
        self.root, self._n_devices = root, 0
        (root / "dev/block").mkdir(parents=True)

    def device(self, *members: Path, uuid: str | None = None) -> Path:
        """Add a disk, a RAID of `members`, or with `uuid` a device mapper device."""
        self._n_devices += 1
        device = self.root / "devices" / f"d{self._n_devices}"
        (device / "slaves").mkdir(parents=True)
        for member in members:
            (device / "slaves" / member.name).symlink_to(member)
        if uuid is not None:
            (device / "dm").mkdir()
            (device / "dm/uuid").write_text(f"{uuid}\n")
            (device / "dm/name").write_text(f"mapped-{device.name}\n")
        return device

    def luks(self) -> Path:
        return self.device(self.partition(self.device()), uuid=LUKS)

    def loop(self) -> Path:
        device = self.device()
        (device / "loop").mkdir()
        return device

    def partition(self, device: Path) -> Path:
        partition = device / f"{device.name}p1"
        partition.mkdir()
        (partition / "partition").write_text("1\n")
        return partition

    def read_mounted(self, number: str, kind: str, source: str) -> str:
        (self.root / "mountinfo").write_text(
            f"1 0 8:99 / / rw - ext4 /dev/root rw\n2 1 {number} / /mnt rw shared:1 - {kind} {source} rw\n"
        )
        return encryption.read_encryption(compute_file_system_id(BOOT_ID.read_text().strip(), number))


@pytest.fixture
def sysfs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeSysfs:
    monkeypatch.setattr(encryption, "SYSFS", tmp_path / "sys")
    monkeypatch.setattr(encryption, "MOUNTS", tmp_path / "sys/mountinfo")
    return FakeSysfs(tmp_path / "sys")


def test_every_path_to_a_physical_device_must_be_encrypted(sysfs: FakeSysfs) -> None:
    device, luks, partition, loop = sysfs.device, sysfs.luks, sysfs.partition, sysfs.loop
    stacks = {
        "disk": (device(), "unencrypted"),
        "partition": (partition(device()), "unencrypted"),
        "LVM": (device(device(), uuid=LVM), "unencrypted"),
        "integrity only": (device(device(), uuid="CRYPT-INTEGRITY-disk1"), "unencrypted"),
        "LUKS": (luks(), "encrypted"),
        "plain dm-crypt": (device(device(), uuid="CRYPT-PLAIN-disk1"), "encrypted"),
        "LUKS on RAID": (device(device(device(), device()), uuid=LUKS), "encrypted"),
        "LUKS on a loop device": (device(loop(), uuid=LUKS), "encrypted"),
        "LVM on partitioned RAID on LUKS": (device(partition(device(luks(), luks())), uuid=LVM), "encrypted"),
        "unnamed mapping on LUKS": (device(luks(), uuid=""), "encrypted"),
        "RAID with a plain member": (device(luks(), device()), "partial"),
        "LVM on such a RAID": (device(luks(), device(luks(), device()), uuid=LVM), "partial"),
        "unnamed mapping": (device(device(), uuid=""), "unknown"),
        "loop device": (loop(), "unknown"),
        "RAID with a loop device": (device(luks(), loop()), "unknown"),
    }
    for minor, (name, (top, expected)) in enumerate(stacks.items()):
        (sysfs.root / f"dev/block/253:{minor}").symlink_to(top)
        assert sysfs.read_mounted(f"253:{minor}", "ext4", "/dev/any") == expected, name


def test_all_devices_of_btrfs_count(sysfs: FakeSysfs) -> None:
    devices = sysfs.root / "fs/btrfs/1234/devices"
    devices.mkdir(parents=True)
    first, second = sysfs.luks(), sysfs.device()
    (devices / first.name).symlink_to(first)
    assert sysfs.read_mounted("0:40", "btrfs", f"/dev/mapper/mapped-{first.name}") == "encrypted"
    assert sysfs.read_mounted("0:40", "btrfs", "/dev/another") == "unknown"
    (devices / second.name).symlink_to(second)
    assert sysfs.read_mounted("0:40", "btrfs", f"/dev/{second.name}") == "partial"


def test_file_system_without_a_block_device_is_unknown(sysfs: FakeSysfs) -> None:
    assert encryption.read_encryption("") == "unknown"  # The mount table is missing.
    assert sysfs.read_mounted("0:41", "zfs", "tank/disk1") == "unknown"
    assert encryption.read_encryption("") == "unknown"


def test_doctor_reports_the_directory_and_the_disks(sysfs: FakeSysfs, tmp_path: Path) -> None:
    path = tmp_path / "store"
    blocking.open(path).close()
    numbers = {line.split(" ")[2] for line in Path("/proc/self/mountinfo").read_text().splitlines()}
    numbers.add(f"{os.major(path.stat().st_dev)}:{os.minor(path.stat().st_dev)}")
    luks = sysfs.luks()
    for number in numbers:
        (sysfs.root / "dev/block" / number).symlink_to(luks)
    (sysfs.root / "mountinfo").write_text("".join(f"1 0 {n} / / rw - ext4 /dev/any rw\n" for n in numbers))
    (finding,) = [finding for finding in examine(str(path), None, {}) if finding.check == "encryption"]
    assert (finding.verdict, finding.what) == (
        "ok",
        f"Encrypted with a disk key or dm-crypt: {path}, {path / 'disk-1'}.",
    )


def test_only_partial_encryption_changes_the_exit_code() -> None:
    def report(node: int, disks: dict[int, str], *, is_old: bool = False) -> NodeVitals:
        sizes = tuple((DiskId(disk), 0) for disk in disks)
        states = () if is_old else tuple((DiskId(disk), state) for disk, state in disks.items())
        return NodeVitals(
            Vitals(NodeId(node), "1", 0.0, "", "3.11", "isa-l", 0, sizes, encryption=states), 0.0
        )

    nodes = [
        report(1, {1: "encrypted", 2: "partial", 3: "unencrypted", 4: "of a later release"}),
        report(2, {5: "encrypted"}, is_old=True),
    ]
    findings = check_encryption(list_encryption(nodes))
    assert [(finding.verdict, finding.what.partition(": ")[2]) for finding in findings] == [
        ("ok", "disk 1 of node 1."),
        ("advice", "disk 2 of node 1."),
        ("ok", "disk 3 of node 1."),
        ("ok", "disk 4 of node 1, disk 5 of node 2."),
    ]
