"""The directory of an open disk or embedded store is deleted, moved or replaced."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest
import trio

import blockstore
from blockstore.errors import Corrupt, DiskFailed, Unavailable
from blockstore.ids import MiB
from blockstore.runtime.disk import real_disk, real_file
from blockstore.runtime.interfaces import FileWrite
from tests.support.waiting import LIMIT_SECONDS, NEVER_SECONDS, wait_until


@pytest.mark.parametrize(("how", "n_disks"), [("deleted", 1), ("moved", 1), ("replaced", 1), ("moved", 3)])
def test_no_write_is_acknowledged_after_the_report(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, how: str, n_disks: int
) -> None:
    paths, away = [tmp_path / str(number) for number in range(n_disks)], tmp_path / "away"
    with blockstore.open(paths) as store:
        bucket = store.create_bucket("b", policy="replicated(1)")
        bucket.put("before", b"1")
        paths[0].rename(away)
        if how == "deleted":
            shutil.rmtree(away, ignore_errors=True)
        elif how == "replaced":
            paths[0].mkdir()
        wait_until(lambda: "disk-failed" in caplog.text or has_stopped(store))
        with pytest.raises(Unavailable, match="unmounted, moved or deleted"):
            bucket.put("after", b"2", timeout=LIMIT_SECONDS)
    assert not list(paths[0].glob("*"))
    if how != "deleted":
        away.rename(paths[0])
        with blockstore.open(paths) as store:
            assert store.bucket("b").get("before") == b"1"


@pytest.mark.parametrize("folder", ["disk-1", ""])
@pytest.mark.parametrize("n_bytes", [1, MiB])
@pytest.mark.parametrize("is_client", [False, True])
def test_put_fails_without_waiting_once_the_only_disk_is_lost(tmp_path: Path, folder, n_bytes, is_client):
    path = tmp_path / "store"
    with blockstore.open(path) as store:
        store.create_bucket("unopened").put("x", b"1")
    with blockstore.open(path) as server, blockstore.open(path) as client:
        store = client if is_client and folder else server  # A client cannot tell why its server has stopped.
        bucket, unopened = store.create_bucket("b"), store.bucket("unopened")
        bucket.put("before", b"1")
        (path / folder).rename(tmp_path / "away")
        for target in (bucket, bucket, unopened):
            with pytest.raises(DiskFailed, match=r"moved or deleted.*open the store again") as caught:
                target.put("after", bytes(n_bytes), timeout=NEVER_SECONDS)
            assert isinstance(caught.value, Unavailable)
            assert caught.value.exit_code == 75
        if folder:
            assert bucket.get("before") == b"1"
    (tmp_path / "away").rename(path / folder)
    with blockstore.open(path) as store:
        assert store.bucket("b").get("before") == b"1"


def test_no_write_is_acknowledged_after_the_only_journal_was_deleted(tmp_path: Path) -> None:
    with blockstore.open(tmp_path / "store") as store:
        bucket = store.create_bucket("b")
        bucket.put("before", b"1")
        shutil.rmtree(tmp_path / "store" / "disk-1" / "fragments", ignore_errors=True)
        with pytest.raises(Unavailable):
            bucket.put("after", b"2", timeout=1)
        assert bucket.get("before") == b"1"
    shutil.rmtree(tmp_path / "store" / "disk-1" / "fragments", ignore_errors=True)  # any new spare slots
    with pytest.raises(Corrupt):
        blockstore.open(tmp_path / "store")


TAMPERINGS = {
    "linked and deleted": "cp -al fragments ../kept; rm fragments/*",
    "linked and replaced": "cp -al fragments ../kept; for f in fragments/*; do cp $f t; mv t $f; done",
    "directory replaced": "cp -a fragments ../copy; mv fragments ../kept; mv ../copy fragments",
}


@pytest.mark.parametrize("how", TAMPERINGS)
def test_no_write_is_acknowledged_into_a_file_that_has_only_another_name(tmp_path: Path, how: str) -> None:
    with blockstore.open(tmp_path / "store") as store:
        bucket = store.create_bucket("b")
        bucket.put("before", b"1")
        # The node may rename a spare slot meanwhile, which these programs report as an error.
        subprocess.run(TAMPERINGS[how], shell=True, cwd=tmp_path / "store" / "disk-1", check=False)
        with pytest.raises(Unavailable):
            bucket.put("after", b"2", timeout=1)
        assert bucket.get("before") == b"1"


def has_stopped(store: blockstore.Store) -> bool:
    try:
        store.status()
    except Unavailable:
        return True
    return False


async def test_write_to_a_replaced_directory_fails_and_spares_the_new_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(real_file, "PRESENCE_SECONDS", 0.0)
    path = tmp_path / "disk"
    path.mkdir()
    async with real_disk.open_real_disk(path, key=None) as disk:
        file = disk.open("slot", MiB)
        shutil.copytree(path.rename(tmp_path / "away"), path)
        send, outcomes = trio.open_memory_channel[object](1)
        file.submit([FileWrite(0, [b"x" * MiB])], send.send_nowait)
        outcome = await outcomes.receive()
        file.close()
    assert isinstance(outcome, DiskFailed)
    assert not any((path / "slot").read_bytes())


async def test_bare_mount_point_has_no_size(tmp_path: Path) -> None:
    path = tmp_path / "mount"
    path.mkdir()
    async with real_disk.open_real_disk(path, key=None) as disk:
        path.rename(tmp_path / "away")
        path.mkdir()
        with pytest.raises(DiskFailed):
            disk.free_bytes()


async def test_directory_is_not_recreated_below_the_mount_point(tmp_path: Path) -> None:
    path = tmp_path / "disk"
    path.mkdir()
    async with real_disk.open_real_disk(path, key=None) as disk:
        path.rename(tmp_path / "away")
        with pytest.raises(DiskFailed):
            disk.replace_file("scrub", b"progress")
    assert not path.exists()
