"""SQLite in WAL mode works through one mount at a time, and no other mount can damage its database."""

from __future__ import annotations

import errno
import fcntl
import itertools
import json
import mmap
import os
import struct
import subprocess
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

import blockstore
from blockstore.gateway.fuse.wal_indexes import build_invalid_index
from tests.support.mounts.exported import HeldMount, errno_of
from tests.support.mounts.fixtures import NUMBERS, MountProcess
from tests.support.mounts.sqlite_client import SqliteClient
from tests.support.mounts.sqlite_fixtures import (
    MODES,
    REFUSED,
    Connect,
    connect,
    create_database,
    held,
    insert,
    read_numbers,
)

__all__ = ["connect", "held"]


@pytest.fixture(scope="module")
def second(home_mount: MountProcess, store_path: str, mount: Callable[..., MountProcess]) -> MountProcess:
    return mount(store_path, "home")


@pytest.fixture
def paths(here: Path, second: MountProcess, connect: Connect) -> tuple[Path, Path]:
    """An empty database, as two mounts see it."""
    create_database(connect, here / "db")
    return here / "db", second.directory / here.name / "db"


def lock(file: int, kind: int, start: int = 128) -> int:
    """Try to lock one byte for an open file description, and return the errno."""
    return errno_of(fcntl.fcntl, file, fcntl.F_OFD_SETLK, struct.pack("hhqqi4x", kind, 0, start, 1, 0))


def test_second_mount_is_refused_and_damages_nothing(
    paths: tuple[Path, Path],
    here: Path,
    store_path: str,
    mount: Callable[..., MountProcess],
    connect: Connect,
) -> None:
    other = mount(store_path, "home", stderr=subprocess.PIPE)
    first, refused = connect(paths[0]), connect(other.directory / here.name / "db")
    assert first.run(insert(1)) == []
    assert refused.run(insert(2)) == REFUSED
    refused.close()
    assert sorted(os.listdir(here)) == ["db", "db-shm", "db-wal"]
    assert first.run(insert(3)) == []
    first.kill()
    assert read_numbers(connect, paths[1]) == [1, 3]
    other.process.terminate()
    [event] = [
        line for line in other.process.communicate(timeout=30)[1].splitlines() if "database_in_use" in line
    ]
    assert f"{here.name}/db'" in event


def test_processes_of_one_mount_share_the_database(paths: tuple[Path, Path], connect: Connect) -> None:
    clients = [connect(paths[0]) for _ in range(4)]
    for number in range(40):
        clients[number % 4].send(insert(number))
    assert [client.receive() for client in clients for _ in range(10)] == [[]] * 40
    assert [client.run("select count(*) from t") for client in clients] == [[[40]]] * 4


@pytest.mark.parametrize("end", [SqliteClient.close, SqliteClient.kill])
def test_waiting_mount_gets_unsynced_commits(
    paths: tuple[Path, Path], connect: Connect, end: Callable[[SqliteClient], None]
) -> None:
    """The next connection has opened the files before the last commits and checkpoints."""
    current, numbers = connect(paths[0]), itertools.count()
    assert current.run(insert(next(numbers))) == []
    for turn in range(1, 7):
        waiting = connect(paths[turn % 2])
        waiting.send(insert(next(numbers)))
        assert current.run("pragma synchronous=off") == []
        for step in range(6):
            assert current.run(insert(next(numbers), 100_000)) == []
            if step == turn:
                current.run("pragma wal_checkpoint(restart)")
        end(current)
        assert waiting.receive() == []
        current = waiting
    end(current)
    assert read_numbers(connect, paths[1]) == list(range(next(numbers)))


@pytest.mark.parametrize("locked", ["db-shm", "db"])
def test_log_is_stored_before_a_close_releases_the_database(
    store: blockstore.Store, here: Path, locked: str
) -> None:
    """SQLite closes the index before the log, and a killed process closes the database first."""
    with (here / "db-wal").open("wb", buffering=0) as log:
        os.fsync(log.fileno())
        with (here / locked).open("w+b") as file:
            fcntl.lockf(file, fcntl.LOCK_SH, 1, 128)
            log.write(b"commit")
        assert store.file_tree("home").read(f"{here.name}/db-wal") == b"commit"


def test_only_the_index_byte_excludes_other_mounts(here: Path, second: MountProcess) -> None:
    for name, start, expected in [("a-shm", 128, errno.EAGAIN), ("b-shm", 127, 0), ("c", 128, 0)]:
        (here / name).touch()
        with (
            (here / name).open("r+b") as first,
            (here / name).open("r+b") as local,
            (second.directory / here.name / name).open("r+b") as remote,
        ):
            assert lock(first.fileno(), fcntl.F_WRLCK, start) == 0
            assert lock(local.fileno(), fcntl.F_RDLCK, start) == errno.EAGAIN
            assert lock(first.fileno(), fcntl.F_RDLCK, start) == 0
            assert lock(local.fileno(), fcntl.F_WRLCK, start) == errno.EAGAIN
            assert lock(local.fileno(), fcntl.F_RDLCK, start) == 0
            assert lock(first.fileno(), fcntl.F_UNLCK, start) == 0
            assert lock(remote.fileno(), fcntl.F_RDLCK, start) == expected


def test_clients_without_the_rule_exclude_and_are_excluded(store: blockstore.Store, here: Path) -> None:
    """The Python API treats the byte like any other, as the mounts of earlier releases do."""
    (here / "db-shm").touch()
    tree, path = store.file_tree("home"), f"{here.name}/db-shm"
    with (here / "db-shm").open("r+b") as file:
        with tree.locked(path, start=128, length=1, shared=True):
            assert lock(file.fileno(), fcntl.F_RDLCK) == errno.EAGAIN
        assert lock(file.fileno(), fcntl.F_RDLCK) == 0
        with pytest.raises(BlockingIOError), tree.locked(path, start=128, length=1, shared=True, wait=0):
            pass


def test_connection_cannot_join_an_index_that_was_abandoned_since_its_query(here: Path) -> None:
    """Another mount may have used the database meanwhile, so SQLite must start over and rebuild the index."""
    with (here / "db-shm").open("w+b") as first, (here / "db-shm").open("r+b") as late:
        assert lock(first.fileno(), fcntl.F_RDLCK) == 0
        reply = fcntl.fcntl(late, fcntl.F_OFD_GETLK, struct.pack("hhqqi4x", fcntl.F_WRLCK, 0, 128, 1, 0))
        assert struct.unpack_from("h", reply) == (fcntl.F_RDLCK,)
        assert lock(first.fileno(), fcntl.F_UNLCK) == 0
        assert lock(late.fileno(), fcntl.F_RDLCK) == errno.EAGAIN
        assert lock(late.fileno(), fcntl.F_WRLCK) == 0


@pytest.mark.parametrize("restart", [HeldMount.crash, HeldMount.hand_over])
def test_rule_holds_after_takeover(
    paths: tuple[Path, Path],
    here: Path,
    store_path: str,
    tmp_path: Path,
    connect: Connect,
    restart: Callable[[HeldMount], None],
) -> None:
    held = HeldMount(store_path, "home", tmp_path)
    try:
        held.start()
        first = connect(held.path / here.name / "db")
        assert first.run(insert(1)) == []
        with (held.path / here.name / "db-shm").open("r+b") as index:
            os.fsync(index.fileno())  # A crash fails the handles of files with unstored changes.
        restart(held)
        waiting, joining = connect(paths[1]), connect(held.path / here.name / "db")
        waiting.send("select count(*) from t")
        with paths[1].with_name("db-shm").open("rb") as index:
            assert lock(index.fileno(), fcntl.F_RDLCK) == errno.EAGAIN
        assert joining.run(insert(2)) == []
        joining.close()
        assert first.run("pragma synchronous=off") == []
        assert first.run(insert(3)) == []
        first.kill()
        assert waiting.receive() == [[3]]
    finally:
        held.close()


# --- lost writes

FAILED = ("SQLITE_IOERR", "SQLITE_CANTOPEN")


def has_failed(result: object) -> bool:
    return isinstance(result, str) and result.startswith(FAILED)


def sync_files(*paths: Path) -> None:
    for path in paths:
        with path.open("rb") as file:
            os.fsync(file.fileno())


def reuse_log(connect: Connect, path: Path) -> SqliteClient:
    """Return a connection whose next commit overwrites a stored frame of the table `other`."""
    client = connect(path)
    assert client.run("pragma journal_mode=wal") == [["wal"]]
    assert client.run("pragma synchronous=normal") == []
    assert client.run("create table account as select 100 as value") == []
    assert client.run("create table other as select 0 as value") == []
    for n_updates in (10, 1):
        assert client.run("pragma wal_checkpoint(restart)")[0][0] == 0
        for _ in range(n_updates):
            assert client.run("update other set value = value + 1") == []
    sync_files(path, path.with_name("db-wal"), path.with_name("db-shm"))
    return client


def check_recovery(connect: Connect, path: Path) -> None:
    client = connect(path)
    assert client.run("select * from account, other") in ([[100, 11]], [[101, 11]])
    assert client.run("update account set value = 102") == []
    assert client.run("pragma wal_checkpoint(truncate)") == [[0, 0, 0]]
    assert client.run("pragma integrity_check") == [["ok"]]
    client.close()


@MODES
@pytest.mark.parametrize("end", [SqliteClient.close, SqliteClient.kill])
def test_index_that_outlives_its_frames_is_not_used(
    held: HeldMount, connect: Connect, end: Callable[[SqliteClient], None]
) -> None:
    path = held.path / "db"
    first = reuse_log(connect, path)
    assert first.run("update account set value = 101") == []
    for restart in (held.crash, held.hand_over, held.crash):
        restart()
        late = connect(path)
        with suppress(json.JSONDecodeError, BrokenPipeError):  # it exits if it cannot open the database
            assert has_failed(late.run("select * from account"))
            assert has_failed(late.run("pragma wal_checkpoint"))
        late.kill()
        assert errno_of(sync_files, held.path / "db-wal") == errno.EIO
    assert has_failed(first.run("select * from account"))
    end(first)
    check_recovery(connect, path)


@MODES
def test_index_that_lost_writes_cannot_hide_synced_commits(held: HeldMount, connect: Connect) -> None:
    """With the stored index, the last connection would delete the log without copying the commit."""
    path = held.path / "db"
    first = reuse_log(connect, path)
    assert first.run("pragma synchronous=full") == []
    assert first.run("update account set value = 101") == []
    with (held.path / "db-shm").open("r+b", buffering=0) as index:
        index.write(os.pread(index.fileno(), 1, 0))  # a buffered change
        held.crash()
        os.posix_fadvise(index.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        assert errno_of(index.close) == errno.EIO
    result = first.run("select * from account")
    assert result == [[101]] or has_failed(result)
    first.close()
    assert first.process.returncode == 0
    assert connect(path).run("select * from account") == [[101]]
    check_recovery(connect, path)


def test_refused_log_writes_invalidate_the_index(
    store: blockstore.Store, store_path: str, mount: Callable[..., MountProcess]
) -> None:
    name = f"databases{next(NUMBERS)}"
    tree = store.create_file_tree(name)
    directory = mount(store_path, name).directory
    with (directory / "db").open("wb", buffering=0) as database:
        with (directory / "db-shm").open("wb") as index:
            sync_files(directory / "db", directory / "db-shm")
            log = os.open(directory / "db-wal", os.O_CREAT | os.O_WRONLY)
            os.write(log, bytes(500_000))
            tree.set_quota(bytes=100_000)
            assert errno_of(os.close, log) == errno.ENOSPC
            tree.set_quota(bytes=10_000_000)
            os.listdir(directory)  # RELEASE precedes this request
            assert errno_of(database.write, b"page") == errno.EIO
            assert errno_of(database.truncate, 5) == errno.EIO
            assert errno_of(open, index.name) == errno.EIO
        os.listdir(directory)
        assert database.write(b"page") == 4


def test_database_opens_directly_after_its_invalid_index_is_closed(
    store: blockstore.Store, store_path: str, tmp_path: Path
) -> None:
    tree = store.create_file_tree(f"databases{next(NUMBERS)}")
    tree.write("db", b"page")
    tree.write("db-shm", b"")
    mounted = MountProcess(
        store_path, tree.name, tmp_path, program="tests.integration.mounts.overtaken_releases"
    )
    try:
        with (tmp_path / "db-shm").open("rb"):
            log = os.open(tmp_path / "db-wal", os.O_CREAT | os.O_WRONLY)
            os.write(log, bytes(500_000))
            tree.set_quota(bytes=100_000)
            assert errno_of(os.close, log) == errno.ENOSPC
            os.listdir(tmp_path)  # RELEASE precedes this request
            assert errno_of((tmp_path / "db").read_bytes) == errno.EIO
        assert (tmp_path / "db").read_bytes() == b"page"
    finally:
        mounted.end()


@pytest.mark.parametrize("options", [("--alone", "--stored-by-fsync")])
def test_lost_batch_invalidates_the_index(held: HeldMount) -> None:
    """The batch may have held the creation of the log, with its first commits."""
    for name in ("db", "db-shm"):
        (held.path / name).touch()
    sync_files(held.path / "db", held.path / "db-shm")
    with (held.path / "db-shm").open("rb"):
        (held.path / "db-wal").write_bytes(b"commit")
        held.crash()
        assert errno_of((held.path / "db").read_bytes) == errno.EIO
    os.listdir(held.path)  # RELEASE precedes this request
    assert (held.path / "db").read_bytes() == b""


@pytest.mark.parametrize("options", [("--alone", "--stored-by-fsync")])
def test_refused_batch_invalidates_the_index(store: blockstore.Store, held: HeldMount) -> None:
    for name in ("db", "db-shm"):
        (held.path / name).touch()
    sync_files(held.path / "db", held.path / "db-shm")
    with (held.path / "db-shm").open("rb") as index:
        (held.path / "db-wal").write_bytes(bytes(20_000))
        store.file_tree(held.arguments[1]).set_quota(bytes=10_000)
        assert errno_of(os.fsync, index.fileno()) == errno.ENOSPC
        assert errno_of((held.path / "db").read_bytes) == errno.EIO


@pytest.mark.parametrize("options", [()])
def test_refused_pages_invalidate_the_index(store: blockstore.Store, held: HeldMount) -> None:
    (held.path / "db").touch()
    store.file_tree(held.arguments[1]).set_quota(bytes=100_000)
    index = os.open(held.path / "db-shm", os.O_CREAT | os.O_RDWR)
    try:
        os.fsync(index)
        os.ftruncate(index, 50_000_000)
        with mmap.mmap(index, 0) as pages:
            pages.write(b"x" * len(pages))
            assert errno_of(pages.flush) == errno.ENOSPC
        assert errno_of((held.path / "db").read_bytes) == errno.EIO
    finally:
        errno_of(os.close, index)


@MODES
@pytest.mark.parametrize("journal_mode", ["delete", "truncate", "persist"])
@pytest.mark.parametrize("is_copied", [False, True], ids=["unread", "copied"])
def test_rollback_from_a_lost_journal_leaves_no_uncommitted_rows(
    held: HeldMount, connect: Connect, journal_mode: str, is_copied: bool
) -> None:
    """SQLite restores its cache from the journal, and takes a short journal for a complete one."""
    client = connect(held.path / "db")
    assert client.run(f"pragma journal_mode={journal_mode}") == [[journal_mode]]
    assert client.run("create table account as select 100 as value") == []
    assert client.run("begin") == []
    assert client.run("update account set value = 101") == []
    held.crash()
    if is_copied:  # this would put the stored part of the journal into the kernel's cache
        errno_of((held.path / "db-journal").read_bytes)
    client.run("rollback")
    assert client.run("select * from account") == [[100]]
    statement = "update account set value = value + 2"
    if has_failed(client.run(statement)):  # the first fsync of an incomplete file reports the loss
        assert client.run(statement) == []
    assert connect(held.path / "db").run("select * from account") == [[102]]


@pytest.mark.parametrize("options", [("--alone",)], ids=["alone"])
def test_database_is_intact_after_a_failed_read_is_reported_as_corruption(
    held: HeldMount, connect: Connect
) -> None:
    client = connect(held.path / "db")
    assert client.run("select * from sqlite_master") == []
    held.crash()  # loses the creation of the file
    # SQLite reports this EIO as corruption (docs/guides/mounts.md, "Databases and shared memory").
    assert client.run("create table t (n, padding)") == "SQLITE_CORRUPT"
    client.close()
    client = connect(held.path / "db")
    assert has_failed(client.run("create table t (n, padding)"))  # its fsync reports the loss
    assert client.run("create table t (n, padding)") == []
    assert read_numbers(connect, held.path / "db") == []


def test_running_transaction_fails_on_an_invalid_index(tmp_path: Path, connect: Connect) -> None:
    """The database has an older row than the log, and a mount's kernel may still cache it."""
    client = reuse_log(connect, tmp_path / "db")
    reader = connect(tmp_path / "db")
    assert reader.run("begin") == []
    assert reader.run("select * from account") == [[100]]
    with (tmp_path / "db-shm").open("r+b") as index:
        index.write(b"".join(build_invalid_index(start, 4096) for start in range(0, 32_768, 4096)))
    assert reader.run("select * from other") == "SQLITE_CORRUPT"
    assert client.run("select * from other") == [[11]]  # a new transaction rebuilds the index


# --- snapshots


def test_snapshot_of_an_open_database_has_every_synced_commit(
    store: blockstore.Store, paths: tuple[Path, Path], connect: Connect
) -> None:
    live = connect(paths[0])
    for number in range(3):
        assert live.run(insert(number)) == []
    store.file_tree("home").snapshot(name := f"open{next(NUMBERS)}")
    for path in paths:
        assert read_numbers(connect, path.parent / ".snapshots" / name / "db") == [0, 1, 2]
    assert live.run(insert(3)) == []


@pytest.mark.parametrize("action", ["query", "lock", "unlock", "close"])
def test_locks_of_a_file_are_separate_from_its_snapshots(
    store: blockstore.Store, here: Path, second: MountProcess, action: str
) -> None:
    (here / "file").write_bytes(b"content")
    store.file_tree("home").snapshot(name := f"locked{next(NUMBERS)}")
    with (
        (here / "file").open("r+b") as live,
        (here / ".snapshots" / name / "file").open("rb") as copy,
        (second.directory / here.name / "file").open("r+b") as remote,
    ):
        fcntl.lockf(live, fcntl.LOCK_EX)
        if action == "query":
            reply = fcntl.fcntl(copy, fcntl.F_OFD_GETLK, struct.pack("hhqqi4x", fcntl.F_WRLCK, 0, 0, 0, 0))
            assert struct.unpack_from("h", reply) == (fcntl.F_UNLCK,)
        elif action == "close":
            copy.close()
        else:
            fcntl.lockf(copy, fcntl.LOCK_SH if action == "lock" else fcntl.LOCK_UN)
        assert lock(remote.fileno(), fcntl.F_RDLCK) == errno.EAGAIN
