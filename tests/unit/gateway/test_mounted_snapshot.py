"""The index directory and the deletion check of a mounted snapshot."""

from __future__ import annotations

import errno
import os
import stat

import pytest
import trio

from blockstore.errors import PermissionDenied, Unavailable
from blockstore.gateway.fuse.protocol import FuseOp, FuseRequest
from blockstore.gateway.fuse.snapshot.deletion_check import WAIT_SECONDS, DeletionCheck
from blockstore.gateway.fuse.snapshot.index_directory import IndexDirectory

OPEN = FuseRequest(FuseOp.OPEN, 1, 2, 0, 0, 0, memoryview(b""))


@pytest.mark.parametrize("mode", [0o770, 0o1707])
def test_shared_directory_is_refused_unchanged(tmp_path, mode) -> None:
    tmp_path.chmod(mode)
    with pytest.raises(PermissionError):
        IndexDirectory(tmp_path)
    assert stat.S_IMODE(tmp_path.stat().st_mode) == mode


def test_directory_of_another_user_is_refused(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    with pytest.raises(PermissionError):
        IndexDirectory(tmp_path)


def test_replaced_directory_is_not_followed(tmp_path) -> None:
    directory = IndexDirectory(tmp_path / "indexes")
    (tmp_path / "indexes").rename(tmp_path / "checked")
    (tmp_path / "indexes").mkdir()
    assert directory.path.samefile(tmp_path / "checked")


@pytest.mark.parametrize(("mode", "is_kept"), [(0o600, True), (0o666, False)])
def test_only_a_private_index_is_kept(tmp_path, mode, is_kept) -> None:
    (tmp_path / "index").touch()
    (tmp_path / "index").chmod(mode)
    IndexDirectory(tmp_path).discard_unless_private("index")
    assert (tmp_path / "index").exists() == is_kept


class CheckedOwner:
    def __init__(self, nursery: trio.Nursery) -> None:
        self.result: bool | Exception = True
        self.n_checks, self.delay_seconds = 0, 0.01
        self.check = DeletionCheck(self._fetch_exists)
        nursery.start_soon(self.check.run_until_deleted)

    async def _fetch_exists(self) -> bool:
        self.n_checks += 1
        await trio.sleep(self.delay_seconds)
        if isinstance(self.result, Exception):
            raise self.result
        return self.result


async def test_only_a_busy_mount_checks(nursery, autojump_clock) -> None:
    owner = CheckedOwner(nursery)
    for _ in range(105):
        assert owner.check.admit_now(OPEN)
        await trio.sleep(0.1)
    await trio.sleep(3_600)
    assert owner.n_checks == 9


async def test_first_request_after_a_pause_sees_the_deletion(nursery, autojump_clock) -> None:
    owner = CheckedOwner(nursery)
    owner.result = False
    for _ in range(2):
        await trio.sleep(60)
        with pytest.raises(OSError, match=os.strerror(errno.ESTALE)):
            await owner.check.admit(OPEN)
    assert owner.check.admit_now(OPEN._replace(op=FuseOp.RELEASE))


async def test_reads_fail_while_the_credential_is_refused(nursery, autojump_clock) -> None:
    owner = CheckedOwner(nursery)
    for owner.result in (PermissionDenied("revoked"), Unavailable("down")):
        await trio.sleep(60)
        with pytest.raises(PermissionError):
            await owner.check.admit(OPEN)
    owner.result = True
    await trio.sleep(60)
    await owner.check.admit(OPEN)


async def test_unreachable_owner_delays_only_the_first_request(nursery, autojump_clock) -> None:
    owner = CheckedOwner(nursery)
    owner.result, owner.delay_seconds = Unavailable("down"), 30
    await trio.sleep(60)
    await owner.check.admit(OPEN)
    assert trio.current_time() == 60 + WAIT_SECONDS
    for _ in range(200):
        await trio.sleep(0.5)
        assert owner.check.admit_now(OPEN)
