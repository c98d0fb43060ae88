"""A server takes over a mount's descriptor after a crash or a handover, at moments that the test chooses."""

from __future__ import annotations

import ctypes
import errno
import fcntl
import mmap
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest
import trio

import blockstore
import blockstore.aio
from blockstore.api.trees.locks import fetch_lock_entries, lock_prefix
from blockstore.codec.files.takeover_file import DirtyRecord, RequestRecord
from blockstore.errors import InvalidRequest, NotFound, Unavailable
from blockstore.gateway.fuse.lost_writes_driver import LOST_WRITES_XATTR
from blockstore.gateway.fuse.mounting import unmount
from blockstore.gateway.fuse.protocol import RENAME_EXCHANGE, FuseOp
from blockstore.gateway.fuse.takeover.state_dir_driver import LOG_NAME, read_records
from blockstore.ids import MiB
from blockstore.models.tree import MOUNTS
from tests.support.mounts.exported import HeldMount, errno_of
from tests.support.mounts.fixtures import NUMBERS

NEW = os.O_RDWR | os.O_CREAT
EXPIRY_MARGIN_SECONDS = 20
"""Less than the time after which a dead mount's lock expires."""


class Scene(HeldMount):
    """A held mount of a new tree, and the files that a test has opened in it."""

    def __init__(self, store: blockstore.Store, place: str, directory: Path, *options: str) -> None:
        self.name = f"held{next(NUMBERS)}"
        self.tree = store.create_file_tree(self.name)
        super().__init__(place, self.name, directory, *options)
        self.files: list[int] = []
        self.pool = ThreadPoolExecutor(2)

    def open(self, name: str, flags: int = NEW) -> int:
        self.files.append(os.open(self.path / name, flags))
        return self.files[-1]

    def close_file(self, file: int) -> int:
        self.files.remove(file)
        return errno_of(os.close, file)

    def stored(self, name: str) -> bytes:
        return self.tree.read(name)

    def find_unreported_loss(self) -> int:
        """Return the errno that `blockstore umount` would report, or 0."""
        code = errno_of(os.getxattr, self.path, LOST_WRITES_XATTR)
        return 0 if code == errno.ENODATA else code

    def call_across_crash(self, call: Callable[..., object], *arguments: object) -> int:
        """Make a call that triggers the server's fault, start a successor, and return the call's errno."""
        result = self.pool.submit(errno_of, call, *arguments)
        assert self.wait() == -signal.SIGKILL
        self.start()
        return result.result(60)


@pytest.fixture
def begin(store: blockstore.Store, place: str, tmp_path: Path) -> Iterator[Callable[..., Scene]]:
    scenes: list[Scene] = []

    def begin_scene(*options: str, fault: str = "") -> Scene:
        scenes.append(Scene(store, place, tmp_path / str(len(scenes)), *options))
        scenes[-1].start(fault)
        return scenes[-1]

    yield begin_scene
    for scene in scenes:
        scene.close()
        scene.pool.shutdown()
        for file in scene.files:
            with suppress(OSError):
                os.close(file)


@pytest.fixture
def held(begin: Callable[..., Scene]) -> Scene:
    return begin()


def wait_for(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def is_in_progress(scene: Scene, op: int) -> bool:
    return any(isinstance(record, RequestRecord) and record.op == op for record in read_records(scene.state))


def is_locked(scene: Scene, name: str) -> bool:
    """Return True if another client cannot lock the file."""
    try:
        with scene.tree.locked(name, wait=0):
            return False
    except BlockingIOError:
        return True


# --- handover


@pytest.mark.parametrize("options", [(), ("--alone",), ("--stored-by-fsync",)])
def test_handover_keeps_every_buffer(begin, options) -> None:
    held = begin(*options)
    (held.path / "d").mkdir()
    (held.path / "d/closed").write_bytes(b"closed")
    (held.path / "stored").write_bytes(b"")
    files = {
        "d/deferred": held.open("d/deferred", NEW | os.O_EXCL),
        "stored": held.open("stored"),
        "appended": held.open("appended", NEW | os.O_APPEND),
        "never stored": held.open("never stored", NEW | os.O_TRUNC),
        "orphan": held.open("orphan"),
    }
    content = os.urandom(MiB + 5)
    for file in files.values():
        os.write(file, content)
    for name in ("never stored", "orphan"):
        (held.path / name).unlink()
    for _ in range(2):
        held.hand_over()
        for file in files.values():
            os.write(file, b"+")
    for file in files.values():
        assert os.pread(file, 2 * MiB, 0) == content + b"++"
        os.fsync(file)
        assert held.close_file(file) == 0
    assert [held.stored(name) for name in ("d/deferred", "stored", "appended")] == [content + b"++"] * 3
    assert held.stored("d/closed") == b"closed"
    assert held.find_unreported_loss() == 0


def test_handover_keeps_a_mapping(held) -> None:
    file = held.open("a")
    os.ftruncate(file, 8192)
    with mmap.mmap(file, 8192) as mapping:
        mapping[:3] = b"one"
        held.hand_over()
        mapping[-3:] = b"two"
        mapping.flush()
    assert held.stored("a") == b"one" + bytes(8186) + b"two"


def test_handover_keeps_the_errors_of_refused_pages(held) -> None:
    held.tree.set_quota(bytes=MiB)
    held.hand_over()  # a new server knows the quota
    file = held.open("a")
    os.ftruncate(file, 4 * MiB)
    with mmap.mmap(file, 4 * MiB) as mapping:
        mapping[:] = b"x" * (4 * MiB)
    assert errno_of(os.fsync, file) == errno.ENOSPC
    held.tree.set_quota(bytes=100 * MiB)
    held.hand_over()
    assert errno_of(os.fsync, file) == errno.ENOSPC
    assert held.find_unreported_loss() == errno.ENOSPC


def test_unlinked_file_lives_until_its_last_inherited_handle_is_closed(held) -> None:
    (held.path / "a").write_bytes(b"content")
    first, second = held.open("a", os.O_RDONLY), held.open("a", os.O_RDONLY | os.O_DIRECT)
    held.crash()
    (held.path / "a").unlink()
    held.close_file(first)
    held.crash()
    assert os.pread(second, 4096, 0) == b"content"


def test_handover_without_a_store_is_a_crash(begin) -> None:
    held = begin(fault="stalled")
    file = held.open("a")
    os.write(file, b"lost")
    assert held.end(signal.SIGTERM) == Unavailable.exit_code
    held.start()
    assert errno_of(os.write, file, b"more") == errno.EIO


def test_directory_listing_continues(held) -> None:
    names = {f"{number:03}" + "x" * 200 for number in range(400)}
    for name in names:
        held.tree.write(name, b"")
    with os.scandir(held.path) as entries:
        first = next(entries).name
        held.crash()
        assert sorted([first, *(entry.name for entry in entries)]) == sorted(names)


# --- lost writes


@pytest.mark.parametrize("flags", [os.O_RDWR, os.O_RDWR | os.O_APPEND])
def test_writer_of_lost_bytes_keeps_getting_errors(held, flags) -> None:
    (held.path / "a").write_bytes(b"old")
    writer, reader = held.open("a", flags), held.open("a", os.O_RDONLY)
    os.lseek(writer, 0, os.SEEK_END)
    os.write(writer, b" and lost")
    assert os.pread(reader, 100, 0) == b"old and lost"
    held.crash()
    for _ in range(2):
        assert errno_of(os.write, writer, b"after the hole") == errno.EIO
        assert errno_of(os.fsync, writer) == errno.EIO
        assert errno_of(os.ftruncate, writer, 100) == errno.EIO
        assert errno_of(os.close, os.dup(writer)) == errno.EIO
        held.hand_over()
    assert os.fstat(reader).st_size == 3
    assert os.pread(reader, 100, 0) == held.stored("a") == b"old"
    assert (held.close_file(writer), held.close_file(reader)) == (errno.EIO, 0)
    assert held.find_unreported_loss() == 0


def test_lost_overwrite_leaves_the_page_cache(begin) -> None:
    held = begin("--alone")
    (held.path / "a").write_bytes(b"o" * 4096)
    writer, reader = held.open("a"), held.open("a", os.O_RDONLY)
    os.write(writer, b"n" * 4096)
    held.crash()
    wait_for(lambda: os.pread(reader, 4096, 0) == b"o" * 4096)


def test_lost_mapping_fails_msync(held) -> None:
    (held.path / "a").write_bytes(b"o" * 4096)
    file = held.open("a")
    with mmap.mmap(file, 4096) as mapping:
        os.pwrite(file, b"lost", 0)
        mapping[-6:] = b"mapped"
        held.crash()
        assert [errno_of(mapping.flush) for _ in range(2)] == [errno.EIO] * 2
    assert held.stored("a") == b"o" * 4096


def test_writer_with_nothing_unstored_continues(held) -> None:
    synced, idle, victim = held.open("synced"), held.open("idle"), held.open("victim")
    os.write(synced, b"one")
    os.fsync(synced)
    os.write(victim, b"lost")
    held.crash()
    for file in (synced, idle):
        os.write(file, b"two")
        assert held.close_file(file) == 0
    assert (held.stored("synced"), held.stored("idle")) == (b"onetwo", b"two")


def test_new_handle_reports_the_loss_once_and_leaves_no_hole(held) -> None:
    """The kernel's NFS server closes and reopens a file between a client's WRITE and its COMMIT."""
    old = held.open("a")
    os.write(old, b"lost")
    held.crash()
    held.close_file(old)
    held.hand_over()
    new = held.open("a")
    assert errno_of(os.pwrite, new, b"next", 4) == errno.EIO
    assert [errno_of(os.fsync, new) for _ in range(2)] == [errno.EIO, 0]
    os.pwrite(new, b"again", 0)
    assert held.close_file(new) == 0
    assert held.stored("a") == b"again"


def test_rewriting_a_file_ends_its_loss(held) -> None:
    os.write(held.open("a"), b"lost")
    held.crash()
    new = held.open("a", NEW | os.O_TRUNC)
    os.write(new, b"again")
    assert errno_of(os.fsync, new) == 0


def exchange(first: Path, second: Path) -> None:
    current_directory, libc = -100, ctypes.CDLL(None, use_errno=True)
    if libc.renameat2(current_directory, bytes(first), current_directory, bytes(second), RENAME_EXCHANGE):
        raise OSError(ctypes.get_errno(), "renameat2")


@pytest.mark.parametrize("ending", ["fsync", "truncation", "removal"])
def test_file_with_a_loss_is_not_published(held, ending) -> None:
    doc, temporary = held.path / "doc", held.path / "doc.tmp"
    doc.write_bytes(b"precious")
    temporary.write_bytes(b"new")
    writer = held.open("doc.tmp")
    os.pwrite(writer, b" version", 3)
    held.crash()
    held.close_file(writer)
    for _ in range(2):
        assert errno_of(os.rename, temporary, doc) == errno.EIO
        assert errno_of(exchange, temporary, doc) == errno_of(exchange, doc, temporary) == errno.EIO
        assert errno_of(os.link, temporary, held.path / "link") == errno.EIO
        source, target = held.open("doc.tmp", os.O_RDONLY), held.open("copy")
        assert errno_of(os.copy_file_range, source, target, 3) == errno.EIO
        held.hand_over()
    assert held.stored("doc") == b"precious"
    wait_for(lambda: held.find_unreported_loss() == errno.EIO)  # only `close` has told the writer
    if ending == "fsync":
        assert errno_of(os.fsync, source) == errno.EIO
    else:
        if ending == "removal":
            temporary.unlink()
        temporary.write_bytes(b"new")
    temporary.rename(doc)
    assert held.stored("doc") == b"new"


def test_repeated_rename_does_not_publish_a_loss(begin) -> None:
    held = begin(fault="read:RENAME")
    held.tree.write("doc", b"precious")
    os.write(held.open("doc.tmp"), b"new")
    assert held.call_across_crash(os.rename, held.path / "doc.tmp", held.path / "doc") == errno.EIO
    assert held.stored("doc") == b"precious"


@pytest.mark.parametrize("options", [(), ("--alone",), ("--stored-by-fsync",)])
def test_rename_stores_buffered_data_first(begin, options) -> None:
    held = begin(*options)
    held.tree.write("doc", b"precious")
    writer = held.open("doc.tmp")
    os.write(writer, b"new")
    (held.path / "doc.tmp").rename(held.path / "doc")
    held.crash()
    assert (held.stored("doc"), held.close_file(writer)) == (b"new", 0)


@pytest.mark.parametrize("flags", [NEW, NEW | os.O_TRUNC])
def test_synced_unlinked_file_survives_a_crash(held, flags) -> None:
    file = held.open("a", flags)
    (held.path / "a").unlink()
    os.write(file, b"synced")
    os.fsync(file)
    held.crash()
    assert (os.pread(file, 100, 0), held.close_file(file)) == (b"synced", 0)


def test_lost_creation_and_truncation_fail_their_writers(held) -> None:
    (held.path / "old").write_bytes(b"old")
    created, truncated = held.open("new", NEW | os.O_TRUNC), held.open("old", NEW | os.O_TRUNC)
    held.crash()
    assert [held.close_file(file) for file in (created, truncated)] == [errno.EIO] * 2
    assert [path.name for path in held.path.iterdir()] == ["old"]
    assert (held.path / "old").read_bytes() == b"old"


def test_reader_of_an_unlinked_file_gets_the_loss(held) -> None:
    writer, reader = held.open("a"), held.open("a", os.O_RDONLY | os.O_DIRECT)
    (held.path / "a").unlink()
    os.write(writer, b"only in memory")
    assert held.close_file(writer) == 0
    held.crash()
    assert errno_of(os.pread, reader, 4096, 0) == errno.EIO


def test_lost_pages_of_a_closed_mapping_fail_the_unmount(held) -> None:
    (held.path / "a").write_bytes(bytes(4096))
    program = """if True:
        import ctypes, os, sys
        libc = ctypes.CDLL(None)
        libc.mmap.restype = ctypes.c_void_p
        file = os.open(sys.argv[1], os.O_RDWR)
        address = libc.mmap(None, 4096, 3, 1, file, 0)
        os.close(file)
        ctypes.memmove(address, b"lost", 4)
        libc.sync_file_range(os.open(sys.argv[1], os.O_RDONLY), 0, 0, 7)
        print(flush=True)
        input()
    """
    with subprocess.Popen(
        [sys.executable, "-c", program, held.path / "a"], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as process:
        assert process.stdout.readline()
        wait_for(lambda: any(isinstance(record, DirtyRecord) for record in read_records(held.state)))
        held.crash()
        process.communicate(b"\n", timeout=60)
    wait_for(lambda: held.find_unreported_loss() == errno.EIO)
    held.hand_over()
    assert held.find_unreported_loss() == errno.EIO
    unmount(held.path, lazily=True)
    assert held.wait() == Unavailable.exit_code


def test_lost_batch_fails_the_mount_and_keeps_the_original(begin) -> None:
    held = begin("--stored-by-fsync", "--alone")
    (held.path / "original").write_bytes(b"data")
    root = held.open(".", os.O_RDONLY)
    os.fsync(root)
    held.crash()  # nothing is pending, so nothing fails
    (held.path / "copy").write_bytes(b"data")  # a server's first change is stored directly
    (held.path / "second copy").write_bytes(b"data")
    assert not held.tree.exists("second copy")
    for replace in (held.crash, held.hand_over):
        replace()
        assert errno_of(os.unlink, held.path / "original") == errno.EIO
        assert errno_of(os.fsync, root) == errno.EIO
    assert (held.path / "original").read_bytes() == b"data"


# --- unanswered requests


@pytest.mark.parametrize("moment", ["read", "after"])
@pytest.mark.parametrize("op", ["MKDIR", "RENAME", "UNLINK", "LINK", "CREATE", "WRITE"])
def test_request_is_never_applied_twice(begin, moment, op) -> None:
    """A request that was only read is repeated. One that may have been applied fails with EIO."""
    held = begin(fault=f"{moment}:{op}")
    held.tree.write("a", b"")
    a, b = held.path / "a", held.path / "b"
    call, *arguments = {
        "MKDIR": (os.mkdir, b),
        "RENAME": (os.rename, a, b),
        "UNLINK": (os.unlink, a),
        "LINK": (os.link, a, b),
        "CREATE": (held.open, "b", NEW | os.O_EXCL),
        "WRITE": (os.write, held.open("a", os.O_WRONLY | os.O_APPEND | os.O_SYNC), b"once"),
    }[op]
    assert held.call_across_crash(call, *arguments) == (0 if moment == "read" else errno.EIO)
    expected = {"RENAME": ["b"], "UNLINK": [], "WRITE": ["a"]}.get(op, ["a", "b"])
    assert sorted(path.name for path in held.path.iterdir()) == expected
    assert op != "WRITE" or held.stored("a") == b"once"


@pytest.mark.parametrize("op", ["LOOKUP", "OPEN", "READ", "CREATE", "FSYNC"])
def test_repeatable_request_succeeds(begin, op) -> None:
    held = begin(fault=f"after:{op}")
    held.tree.write("a", b"content")

    def copy() -> None:
        target = held.open("b")
        os.write(target, (held.path / "a").read_bytes())
        os.fsync(target)

    assert held.call_across_crash(copy) == 0
    assert held.stored("b") == b"content"


def test_answered_request_is_not_repeated(begin) -> None:
    held = begin(fault="replied:SETATTR")
    held.tree.write("a", b"old")
    os.truncate(held.path / "a", 0)
    held.wait()
    held.tree.write("a", b"new")
    held.start()
    held.hand_over()
    assert held.stored("a") == b"new"


def test_server_can_die_while_the_kernel_blocks_its_invalidation(begin) -> None:
    """The invalidation waits for a page that is locked until the successor answers its READ."""
    held = begin(fault="slow_read")
    held.tree.write("a", bytes(3 * MiB))
    reading = held.pool.submit(os.pread, held.open("a", os.O_RDONLY), 4096, 2 * MiB)
    wait_for(lambda: is_in_progress(held, FuseOp.READ))
    held.tree.truncate("a", 4 * MiB)
    children = Path(f"/proc/{held.pid}/task/{held.pid}/children")
    wait_for(
        lambda: any(") D " in Path(f"/proc/{pid}/stat").read_text() for pid in children.read_text().split())
    )
    held.crash()
    assert reading.result(60) == bytes(4096)


def test_death_during_init_is_survived(store, place, tmp_path) -> None:
    held = Scene(store, place, tmp_path)
    try:
        held.start("read:INIT")
        assert held.call_across_crash(os.listdir, held.path) == 0
    finally:
        held.close()


# --- locks


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_locks_are_held_without_a_gap_and_waiters_keep_waiting(held, number) -> None:
    posix, first, second = held.open("posix"), held.open("flock"), held.open("flock")
    fcntl.lockf(posix, fcntl.LOCK_EX)
    fcntl.flock(first, fcntl.LOCK_EX)
    waiter = held.pool.submit(fcntl.flock, second, fcntl.LOCK_EX)
    wait_for(lambda: is_in_progress(held, FuseOp.SETLKW))
    held.end(number)
    assert is_locked(held, "posix")
    held.start()
    os.write(posix, b"under the lock")
    os.fsync(posix)
    assert is_locked(held, "posix")
    assert not waiter.done()
    held.close_file(first)
    waiter.result(EXPIRY_MARGIN_SECONDS)
    held.close_file(posix)
    assert not is_locked(held, "posix")


def test_lock_that_was_committed_but_not_acknowledged_is_adopted(begin) -> None:
    held = begin(fault="locked")
    file = held.open("a")
    assert held.call_across_crash(fcntl.lockf, file, fcntl.LOCK_EX | fcntl.LOCK_NB) == 0
    held.hand_over("locked")
    assert held.call_across_crash(fcntl.lockf, file, fcntl.LOCK_UN) == 0
    assert not is_locked(held, "a")


def test_lock_that_expired_without_a_server_fails_its_holder(held, monkeypatch) -> None:
    file = held.open("a")
    fcntl.lockf(file, fcntl.LOCK_EX)
    held.end(signal.SIGKILL)
    monkeypatch.setattr("blockstore.api.trees.locks.EXPIRE_SECONDS", 0.0)
    with held.tree.locked("a", wait=20):
        pass
    held.start()
    os.write(file, b"without the lock")
    assert errno_of(os.fsync, file) == errno.EIO
    assert held.stored("a") == b""


@pytest.mark.parametrize("options", [(), ("--alone",)])
def test_predecessors_tree_lock_and_leases_delay_nobody(begin, options) -> None:
    held = begin(*options)
    for name in ("ours", "theirs"):
        (held.path / name).mkdir()
    began = time.monotonic()
    held.crash()
    (held.path / "ours/a").write_bytes(b"a")
    held.tree.write("theirs/b", b"b")
    assert time.monotonic() - began < EXPIRY_MARGIN_SECONDS


def test_exclusive_mount_stays_locked_between_servers(begin) -> None:
    held = begin("--alone")
    assert held.end(signal.SIGTERM) == 0
    assert count_mount_locks(held) == 1
    held.start()
    assert count_mount_locks(held) == 1
    unmount(held.path)
    assert held.wait() == 0
    assert count_mount_locks(held) == 0


def count_mount_locks(held: Scene) -> int:
    async def count() -> int:
        async with blockstore.aio.open(held.arguments[4]) as store:
            tree = await store.file_tree(held.name)
            entries = await fetch_lock_entries(tree._session, lock_prefix(MOUNTS))
            return sum(entry.key != lock_prefix(MOUNTS) for entry in entries)

    return trio.run(count)


# --- records of other mounts


def test_records_of_an_earlier_connection_only_release_its_locks(begin, place) -> None:
    old = begin("--alone")
    os.write(old.open("a"), b"lost")
    old.close()
    new = HeldMount(place, old.name, old.path.parent, "--alone")
    try:
        began = time.monotonic()
        new.start("nfsd=0")
        assert time.monotonic() - began < EXPIRY_MARGIN_SECONDS
        with open(new.path / "a", "ab") as file:
            assert errno_of(os.fsync, file) == 0
    finally:
        new.close()


def test_new_mount_under_a_running_nfs_server_reports_earlier_losses(held, place) -> None:
    """The server's write verifier is unchanged, so a client's COMMIT must fail if its writes were lost."""
    for name in ("marked", "buffered", "stored"):
        (held.path / name).write_bytes(b"old")
    os.write(held.open("marked"), b"lost")
    held.crash()
    os.write(held.open("buffered"), b"lost")
    held.close()
    new = HeldMount(place, held.name, held.path.parent)
    try:
        new.start("nfsd=8")
        for name, code in (("marked", errno.EIO), ("buffered", errno.EIO), ("stored", 0)):
            with open(new.path / name, "ab") as file:
                assert [errno_of(os.fsync, file) for _ in range(2)] == [code, 0]
    finally:
        new.close()


def test_records_of_another_connection_are_refused(begin) -> None:
    held, other = begin(), begin()
    held.end(signal.SIGKILL)
    (other.state / LOG_NAME).replace(held.state / LOG_NAME)
    assert held.try_start() == InvalidRequest.exit_code


def test_second_server_is_refused(held) -> None:
    first = held.pid
    assert held.try_start() == Unavailable.exit_code
    held.pid = first
    assert list(held.path.iterdir()) == []


def test_new_tree_of_the_same_name_is_not_served(held, store) -> None:
    held.end(signal.SIGKILL)
    store.delete_file_tree(held.name)
    store.create_file_tree(held.name)
    assert held.try_start() == NotFound.exit_code
