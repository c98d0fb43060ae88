"""Attaching block devices, with fakes for root, the NBD clients and the kernel."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from blockstore.errors import InvalidRequest, NotFound, PermissionDenied
from blockstore_cli import main
from blockstore_cli.gateways import attachment
from blockstore_cli.gateways.attachment import Attachment, choose_attach_method

NBD_CLIENT = """#!/bin/sh
echo "$@" >> "${0%/*}/calls"
if [ "$1" = -d ]; then /bin/rm "${0%/*}/${2#/dev/}/pid"; else echo $$ > "${0%/*}/${3#/dev/}/pid"; fi
"""


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A directory that replaces both /sys/block and PATH."""
    monkeypatch.setattr(attachment, "DISKS", tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))
    return tmp_path


@pytest.mark.parametrize("verb", ["attach", "detach"])
def test_attach_and_detach_require_root(verb: str, tmp_path: Path, monkeypatch, capsys) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    assert main.run(["block", verb, "vm1", "--state", str(tmp_path)]) == PermissionDenied.exit_code
    assert "sudo" in capsys.readouterr().err


def test_error_names_missing_tools(machine: Path) -> None:
    with pytest.raises(InvalidRequest, match=r"qemu-storage-daemon .*modprobe nbd"):
        choose_attach_method(False)


def test_fuse_is_preferred_to_kernel_nbd(machine: Path, monkeypatch) -> None:
    (machine / "nbd0").mkdir()
    for program in ("nbd-client", "qemu-storage-daemon", "losetup", "umount"):
        (machine / program).touch(0o700)
    exists = os.path.exists
    monkeypatch.setattr(os.path, "exists", lambda path: str(path).startswith("/dev/") or exists(path))
    assert choose_attach_method(False) == "fuse"
    (machine / "qemu-storage-daemon").unlink()
    assert choose_attach_method(False) == "kernel"
    with pytest.raises(InvalidRequest):
        choose_attach_method(True)


def test_detach_of_unattached_device_raises_not_found(machine: Path) -> None:
    with pytest.raises(NotFound, match="attachment of 'vm1'"):
        Attachment(machine, "vm1").detach(False)


def test_kernel_nbd_uses_first_free_device(machine: Path, monkeypatch) -> None:
    for name in ("nbd0", "nbd10", "nbd2"):
        (machine / name).mkdir()
    (machine / "nbd0" / "pid").write_text("1")
    (machine / "nbd-client").write_text(NBD_CLIENT)
    (machine / "nbd-client").chmod(0o700)
    monkeypatch.setattr(Attachment, "_start_gateway", lambda *_: None)
    monkeypatch.setattr(attachment, "_check_unused", lambda _: None)
    attached = Attachment(machine / "state", "vm1@monday")
    with attached.locked():
        assert attached.attach(choose_attach_method(False), [], True) == "/dev/nbd2"
        assert attached.resume([]) == "/dev/nbd2"
    assert attached.detach(True) == "/dev/nbd2"
    calls = (machine / "calls").read_text().splitlines()
    assert calls == ["-unix nbd.sock /dev/nbd2 -name vm1@monday -persist -readonly", "-d /dev/nbd2"]
    assert not attached.directory.exists()


@pytest.mark.parametrize("is_rebooted", [True, False])
def test_leftovers_are_cleared_and_successors_left_alone(machine: Path, is_rebooted: bool) -> None:
    """The PID and the device have been reused. After a reboot, even their start marks may match."""
    attached = Attachment(machine / "state", "vm1")
    attached.directory.mkdir(parents=True)
    (machine / "nbd0").mkdir()
    (machine / "nbd0" / "pid").write_text("7" if is_rebooted else "8")
    line = [sys.executable, "-S", "-c", "import sys; sys.stdin.read()"]
    with subprocess.Popen(line, stdin=subprocess.PIPE, start_new_session=True) as other:
        record = {
            "boot": "former" if is_rebooted else attachment.BOOT_ID.read_text().strip(),
            "way": "kernel", "options": [], "disk": "nbd0", "mark": "7",
            "processes": {"door": [other.pid,
            attachment._read_start_time(other.pid) if is_rebooted else "1"]},
        }  # fmt: skip
        (attached.directory / "record.json").write_text(json.dumps(record))
        assert attached.resume([]) is None
        assert attached.detach(False) is None
    assert other.returncode == 0
    assert not attached.directory.exists()
