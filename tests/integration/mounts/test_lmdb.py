"""LMDB's system calls on several mounts. tests/system/libraries/test_lmdb.py uses the library itself."""

from __future__ import annotations

import errno
import fcntl
import os
import signal
import struct
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from blockstore.gateway.fuse.protocol import FuseOp
from tests.support.mounts.exported import errno_of
from tests.support.mounts.fixtures import MountProcess
from tests.support.mounts.takeover import Scene, begin, held, is_in_progress
from tests.support.waiting import wait_until

__all__ = ["begin", "held"]

HEADER = struct.pack("=16xI12x", 0xBEEF_C0DE)


@pytest.fixture(scope="module")
def second(home_mount: MountProcess, store_path: str, mount: Callable[..., MountProcess]) -> MountProcess:
    return mount(store_path, "home")


@pytest.fixture
def paths(here: Path, second: MountProcess) -> tuple[Path, Path]:
    """A closed database, as two mounts see it."""
    with environment(here):
        pass
    return here, second.directory / here.name


def lock(file: int, kind: int, command: int = fcntl.F_OFD_SETLK) -> None:
    fcntl.fcntl(file, command, struct.pack("hhqqi4x", kind, 0, 0, 1, 0))


@contextmanager
def environment(directory: Path, *, is_reader: bool = False) -> Iterator[int]:
    """Open a database as `mdb_env_open` does, and yield the descriptor of its data file."""
    with ExitStack() as lock_file, ExitStack() as data_file:
        if is_reader:
            data_file.callback(os.close, data := os.open(directory / "data.mdb", os.O_RDONLY))
        try:
            lock_file.callback(os.close, index := os.open(directory / "lock.mdb", os.O_RDWR | os.O_CREAT))
        except OSError as error:
            if not is_reader or error.errno != errno.EROFS:
                raise
        else:
            if errno_of(lock, index, fcntl.F_WRLCK):
                lock(index, fcntl.F_RDLCK, fcntl.F_OFD_SETLKW)
            os.ftruncate(index, 8192)
            if not is_reader:
                data_file.callback(os.close, data := os.open(directory / "data.mdb", os.O_RDWR | os.O_CREAT))
                os.pwrite(data, HEADER, 0)
            lock(index, fcntl.F_RDLCK)
        yield data


def try_open(directory: Path, *, is_reader: bool = False) -> int:
    """Open and close a database, and return the errno."""
    with ExitStack() as stack:
        return errno_of(stack.enter_context, environment(directory, is_reader=is_reader))


def test_writer_excludes_other_mounts(paths: tuple[Path, Path]) -> None:
    with environment(paths[0]) as data:
        os.pwrite(data, b"commit", len(HEADER))
        assert try_open(paths[1]) == errno.EAGAIN
        assert try_open(paths[1], is_reader=True) == errno.EAGAIN
        assert try_open(paths[0]) == try_open(paths[0], is_reader=True) == 0
    with environment(paths[1]) as data:
        assert os.pread(data, 100, len(HEADER)) == b"commit"


def test_new_database_excludes_other_mounts(here: Path, second: MountProcess) -> None:
    with environment(here):
        assert try_open(second.directory / here.name) == errno.EAGAIN


def test_readers_share_a_database_and_exclude_writers(paths: tuple[Path, Path]) -> None:
    with ExitStack() as first:
        first.enter_context(environment(paths[0], is_reader=True))
        with environment(paths[1], is_reader=True) as data:
            assert os.pread(data, 100, 0) == HEADER
            first.close()
            assert [try_open(path) for path in paths] == [errno.EAGAIN] * 2
    assert [try_open(path) for path in paths] == [0, 0]


def test_process_cannot_join_an_index_that_was_never_completed(held: Scene) -> None:
    """The waiting process would take the first commit for the latest one."""
    first, waiting = held.open("lock.mdb"), held.open("lock.mdb")
    lock(first, fcntl.F_WRLCK)
    assert errno_of(lock, waiting, fcntl.F_WRLCK) == errno.EAGAIN
    result = held.pool.submit(errno_of, lock, waiting, fcntl.F_RDLCK, fcntl.F_OFD_SETLKW)
    wait_until(lambda: is_in_progress(held, FuseOp.SETLKW))
    held.close_file(first)
    assert result.result() == errno.EAGAIN
    lock(waiting, fcntl.F_WRLCK)


@pytest.mark.parametrize("content", [b"", b"not a database"])
def test_other_programs_files_are_not_claimed(here: Path, second: MountProcess, content: bytes) -> None:
    (here / "state").write_bytes(content)
    with ExitStack() as stack:
        for directory in (here, second.directory / here.name):
            stack.callback(os.close, file := os.open(directory / "state-lock", os.O_RDWR | os.O_CREAT))
            fcntl.lockf(file, fcntl.LOCK_EX, 1)
            stack.enter_context((directory / "state").open("r+b"))
            fcntl.lockf(file, fcntl.LOCK_UN, 1)


def test_paused_writer_cannot_write_after_another_mount_has_taken_over(
    here: Path, store_path: str, mount: Callable[..., MountProcess]
) -> None:
    paused, other = (
        mount(store_path, "home"),
        mount(store_path, "home", program="tests.support.mounts.impatient"),
    )
    assert try_open(here) == 0
    with ExitStack() as stack:
        data = stack.enter_context(environment(paused.directory / here.name))
        os.fsync(data)
        paused.process.send_signal(signal.SIGSTOP)
        try:
            wait_until(lambda: try_open(other.directory / here.name) == 0)
            with environment(other.directory / here.name) as successor:
                os.pwrite(successor, b"new", len(HEADER))
        finally:
            paused.process.send_signal(signal.SIGCONT)
        os.pwrite(data, b"old", len(HEADER))
        assert errno_of(os.fsync, data) == errno.EIO
        assert try_open(paused.directory / here.name) != 0
        errno_of(stack.close)
    assert (here / "data.mdb").read_bytes() == HEADER + b"new"


@pytest.mark.usefixtures("long_leases")
def test_claims_pass_to_a_successor_only_with_their_handles(
    begin: Callable[..., Scene], store_path: str, mount: Callable[..., MountProcess]
) -> None:
    held = begin()
    other = mount(store_path, held.name).directory
    with environment(other):
        assert try_open(held.path) == errno.EAGAIN
    with environment(other, is_reader=True), environment(held.path, is_reader=True):
        held.crash()
    with environment(held.path) as data:
        os.fsync(data)
        held.hand_over()
        held.crash()
        assert try_open(other, is_reader=True) == errno.EAGAIN
    assert try_open(other) == 0
    held.hand_over("locked")
    assert held.call_across_crash(held.open, "lock.mdb") == 0
    held.close_file(held.files[-1])
    assert try_open(other) == 0


@pytest.mark.parametrize("options", [(), ("--alone",)], ids=["shared", "alone"])
def test_lock_file_that_outlives_lost_writes_is_not_used(
    begin: Callable[..., Scene], options: tuple[str, ...]
) -> None:
    """An outdated lock file would make the next commit overwrite a synced one."""
    held = begin(*options)
    with ExitStack() as stack:
        os.fsync(data := stack.enter_context(environment(held.path)))
        index = held.open("lock.mdb")
        os.fsync(index)
        os.pwrite(index, b"latest commit", 0)
        held.crash()
        assert errno_of(os.pwrite, data, b"commit", len(HEADER)) == errno.EIO
        assert try_open(held.path) == errno.EIO
        held.close_file(index)
        errno_of(stack.close)
    assert try_open(held.path) == 0
