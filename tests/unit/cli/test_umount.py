"""Unmounting must not access the mount, which hangs if its store is gone."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from typing import Any

import pytest

from blockstore.gateway.fuse import mount_sync
from blockstore_cli import main
from blockstore_cli.trees import mount


def test_umount_does_not_stat_mount_point(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    requests: list[str] = []
    unmounted: list[Path] = []
    stat = os.stat

    def look(path: Any, *arguments: Any, **more: Any) -> os.stat_result:
        if isinstance(path, str | Path) and str(path) == str(tmp_path):
            requests.append("stat")
        return stat(path, *arguments, **more)

    monkeypatch.setattr(os, "stat", look)
    monkeypatch.setattr(mount, "read_tree_device", lambda directory: "0:0")
    monkeypatch.setattr(mount, "unmount", lambda directory, lazily: unmounted.append(directory))
    assert main.run(["umount", str(tmp_path)]) == 0
    assert (requests, unmounted) == ([], [tmp_path])


def test_unconfirmed_changes_fail_the_unmount(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    unmounted: list[Path] = []
    monkeypatch.setattr(mount, "read_tree_device", lambda directory: "0:0")
    monkeypatch.setattr(mount, "sync_mount", lambda *_: errno.ETIMEDOUT)
    monkeypatch.setattr(mount, "unmount", lambda directory, lazily: unmounted.append(directory))
    assert (main.run(["umount", str(tmp_path)]), unmounted) == (75, [tmp_path])


def test_busy_mount_does_not_blame_the_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def unmount(directory: Path, lazily: bool) -> None:
        raise OSError(errno.EBUSY, os.strerror(errno.EBUSY))

    monkeypatch.setattr(mount, "read_tree_device", lambda directory: "0:0")
    monkeypatch.setattr(mount, "unmount", unmount)
    assert main.run(["umount", str(tmp_path)]) == 75
    message = capsys.readouterr().err
    assert "--lazy" in message
    assert "cluster status" not in message


@pytest.mark.parametrize("is_busy", [False, True])
def test_lost_changes_are_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], is_busy: bool
) -> None:
    def unmount(directory: Path, lazily: bool) -> None:
        if is_busy:
            raise OSError(errno.EBUSY, os.strerror(errno.EBUSY))

    monkeypatch.setattr(mount, "read_tree_device", lambda directory: "0:0")
    monkeypatch.setattr(mount, "sync_mount", lambda *_: errno.EIO)
    monkeypatch.setattr(mount, "unmount", unmount)
    assert main.run(["umount", str(tmp_path)])
    message = capsys.readouterr().err
    assert "changes were not stored" in message
    assert "Try again" not in message


def test_sync_waits_only_while_the_mount_makes_progress(tmp_path, monkeypatch):
    reports, notices = iter([True, True, False]), []
    monkeypatch.setattr(mount_sync, "_PROGRAM", "import signal; signal.pause()")
    monkeypatch.setattr(mount_sync, "SYNC_SECONDS", 0.05)
    monkeypatch.setattr(mount_sync, "_is_storing", lambda _: next(reports))
    assert mount_sync.sync_mount(tmp_path, lambda: notices.append(1)) in (errno.ETIMEDOUT, errno.EBUSY)
    assert len(notices) == 2
