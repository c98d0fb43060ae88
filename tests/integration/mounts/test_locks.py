"""File locks across mounts, and killing processes that are blocked on a lock or on the store."""

from __future__ import annotations

import errno
import fcntl
import os
import signal
import sqlite3
import struct
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import blockstore
from tests.support.mounts.fixtures import MountProcess
from tests.support.waiting import LIMIT_SECONDS, wait_until


@pytest.fixture(scope="module")
def two(
    store: blockstore.Store, home_mount: MountProcess, store_path: str, mount: Callable[..., MountProcess]
) -> tuple[Path, Path]:
    second = mount(store_path, "home")
    (home_mount.directory / "locks").mkdir()
    return home_mount.directory / "locks", second.directory / "locks"


def assert_would_block(work, *arguments) -> None:
    with pytest.raises(OSError) as caught:  # noqa: PT011
        work(*arguments)
    assert caught.value.errno in (errno.EAGAIN, errno.EACCES)


def ofd(file, kind: int, start: int, length: int, command: int = 37) -> None:
    """Apply an open file description (OFD) lock, which belongs to the open file rather than the process."""
    fcntl.fcntl(file, command, struct.pack("hhqqi4x", kind, os.SEEK_SET, start, length, 0))


def test_flock(two: tuple[Path, Path]) -> None:
    with (two[0] / "f").open("w") as first, (two[1] / "f").open("a") as second:
        fcntl.flock(first, fcntl.LOCK_EX)
        assert_would_block(fcntl.flock, second, fcntl.LOCK_EX | fcntl.LOCK_NB)
        assert_would_block(fcntl.flock, second, fcntl.LOCK_SH | fcntl.LOCK_NB)
        fcntl.flock(first, fcntl.LOCK_SH)
        fcntl.flock(second, fcntl.LOCK_SH | fcntl.LOCK_NB)
        assert_would_block(fcntl.flock, first, fcntl.LOCK_EX | fcntl.LOCK_NB)
    with (two[0] / "f").open("a") as first:
        fcntl.flock(first, fcntl.LOCK_EX)  # Blocks briefly: the kernel reports the closes asynchronously.


def test_byte_range_locks(two: tuple[Path, Path]) -> None:
    (two[0] / "r").write_bytes(bytes(100))
    with (two[0] / "r").open("r+b") as first, (two[1] / "r").open("r+b") as second:
        fcntl.lockf(first, fcntl.LOCK_EX, 30, 10)
        ofd(second, fcntl.F_WRLCK, 0, 10)
        ofd(second, fcntl.F_WRLCK, 40, 0)
        assert_would_block(ofd, second, fcntl.F_RDLCK, 35, 1)
        fcntl.lockf(first, fcntl.LOCK_UN, 10, 20)  # Unlock the middle of the range.
        ofd(second, fcntl.F_RDLCK, 20, 10)
        assert_would_block(ofd, second, fcntl.F_RDLCK, 19, 1)
        assert_would_block(ofd, second, fcntl.F_RDLCK, 30, 1)
        assert_would_block(fcntl.lockf, first, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, 25)
        with (two[0] / "r").open("r+b"):
            pass  # Closing any descriptor releases the process's POSIX locks on the file.
        ofd(second, fcntl.F_WRLCK, 0, 0)


def test_lock_holder_sees_writes_of_previous_holder(two: tuple[Path, Path]) -> None:
    (two[0] / "n").write_text("0")

    def count(directory: Path) -> None:
        for _ in range(15):
            with (directory / "n").open("r+") as file:
                fcntl.flock(file, fcntl.LOCK_EX)
                number = int(file.read())
                file.seek(0)
                file.write(str(number + 1))
                file.flush()
                fcntl.flock(file, fcntl.LOCK_UN)

    threads = [threading.Thread(target=count, args=(mount_path,)) for mount_path in two]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert (two[0] / "n").read_text() == "30"


def test_signal_interrupts_lock_wait(two: tuple[Path, Path]) -> None:
    class Woken(Exception):
        pass

    def wake(number: int, frame: object) -> None:
        raise Woken

    previous = signal.signal(signal.SIGALRM, wake)
    with (two[0] / "w").open("w") as first, (two[1] / "w").open("a") as second:
        fcntl.flock(first, fcntl.LOCK_EX)
        with pytest.raises(Woken):  # noqa: PT012 - the timer may expire before the next statement
            signal.setitimer(signal.ITIMER_REAL, 0.5)
            fcntl.flock(second, fcntl.LOCK_EX)  # The lock stays held, so only the signal can end this call.
    signal.signal(signal.SIGALRM, previous)


def test_locks_are_released_when_process_dies(two: tuple[Path, Path]) -> None:
    (two[0] / "p").touch()
    process = os.fork()
    if not process:
        file = os.open(two[0] / "p", os.O_RDWR)
        fcntl.lockf(file, fcntl.LOCK_EX)
        (two[0] / "taken").touch()
        signal.pause()
    wait_until(lambda: (two[1] / "taken").exists())
    with (two[1] / "p").open("r+b") as second:
        assert_would_block(fcntl.lockf, second, fcntl.LOCK_EX | fcntl.LOCK_NB)
        os.kill(process, signal.SIGKILL)
        os.waitpid(process, 0)
        fcntl.lockf(second, fcntl.LOCK_EX)


def test_sqlite_with_writers_on_two_mounts(two: tuple[Path, Path]) -> None:
    with sqlite3.connect(two[0] / "db") as first:
        first.execute("create table t (who text, n integer)")
    first.close()

    def write(directory: Path, writer: str) -> None:
        database = sqlite3.connect(directory / "db", timeout=60)
        for number in range(10):
            with database:
                database.execute("begin immediate")
                database.execute("insert into t values (?, ?)", (writer, number))
        database.close()

    threads = [
        threading.Thread(target=write, args=(mount_path, writer))
        for mount_path, writer in zip(two, "ab", strict=True)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    database = sqlite3.connect(two[1] / "db")
    assert database.execute("select who, count(*), sum(n) from t group by who").fetchall() == [
        ("a", 10, 45), ("b", 10, 45)
    ]  # fmt: skip
    assert database.execute("pragma integrity_check").fetchall() == [("ok",)]
    database.close()


@contextmanager
def store_paused(home_mount: MountProcess) -> Iterator[None]:
    """Make the store unresponsive by stopping the process that serves it."""
    home_mount.process.send_signal(signal.SIGSTOP)
    try:
        # Wait until all its threads have stopped.
        os.waitid(os.P_PID, home_mount.process.pid, os.WSTOPPED | os.WNOWAIT)
        yield
    finally:
        home_mount.process.send_signal(signal.SIGCONT)


@contextmanager
def program(code: str, *arguments: object) -> Iterator[subprocess.Popen]:
    """Run `code` in a subprocess and yield it once it prints "ready"."""
    command = [sys.executable, "-c", code, *map(str, arguments)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout.readline() == "ready\n"
        yield process


def is_alarm_pending(process: subprocess.Popen) -> bool:
    """Return True if SIGALRM is pending, which means that the process is blocked on the mount."""
    lines = dict(line.split(":\t") for line in Path(f"/proc/{process.pid}/status").read_text().splitlines())
    return bool(int(lines["ShdPnd"], 16) & 1 << signal.SIGALRM - 1)


def waits_in_kernel(process: subprocess.Popen) -> bool:
    """Return True if the process is waiting for a FUSE response."""
    return Path(f"/proc/{process.pid}/wchan").read_text() == "request_wait_answer"


STAT_SCRIPT = """
import os, signal, sys
signal.signal(signal.SIGALRM, lambda *_: None)
print("ready", flush=True)
sys.stdin.readline()
signal.setitimer(signal.ITIMER_REAL, 0.05, 0.05)
print(os.stat(sys.argv[1]).st_size)
"""
WRITE_SCRIPT = """
import sys
file = open(sys.argv[1], "wb", buffering=0)
file.write(b"2")
print("ready", flush=True)
sys.stdin.readline()
file.close()
"""


def resume(process: subprocess.Popen) -> None:
    process.stdin.write("\n")
    process.stdin.flush()


def test_blocked_process_is_killable_after_other_signals(
    home_mount: MountProcess, two: tuple[Path, Path]
) -> None:
    (two[0] / "size").write_bytes(bytes(7))
    with program(STAT_SCRIPT, two[1] / "size") as looks, store_paused(home_mount):
        resume(looks)
        wait_until(lambda: is_alarm_pending(looks))
        looks.kill()
        assert looks.wait(LIMIT_SECONDS) == -signal.SIGKILL


def test_killed_process_does_not_wait_for_flush(home_mount: MountProcess, two: tuple[Path, Path]) -> None:
    with program(WRITE_SCRIPT, two[1] / "h") as writes, store_paused(home_mount):
        writes.kill()
        assert writes.wait(LIMIT_SECONDS) == -signal.SIGKILL
    wait_until(lambda: (two[1] / "h").read_bytes() == b"2")


LOCK_SCRIPT = """
import fcntl, sys
file = open(sys.argv[1], "r+b")
print("ready", flush=True)
sys.stdin.readline()
fcntl.flock(file, fcntl.LOCK_EX)
"""


def test_killed_waiter_never_acquires_lock(home_mount: MountProcess, two: tuple[Path, Path]) -> None:
    """Covers waiting for another lock holder and waiting for the store."""
    (two[0] / "wanted").touch()
    with (two[0] / "wanted").open("r+b") as first, (two[1] / "wanted").open("r+b") as second:
        fcntl.flock(first, fcntl.LOCK_EX)
        with program(LOCK_SCRIPT, two[1] / "wanted") as locks:
            resume(locks)
            wait_until(lambda: waits_in_kernel(locks))
            locks.kill()
        fcntl.flock(first, fcntl.LOCK_UN)
        fcntl.flock(second, fcntl.LOCK_EX)
        fcntl.flock(second, fcntl.LOCK_UN)
        with program(LOCK_SCRIPT, two[1] / "wanted") as locks, store_paused(home_mount):
            resume(locks)
            wait_until(lambda: waits_in_kernel(locks))
            locks.kill()
            locks.wait()
        fcntl.flock(first, fcntl.LOCK_EX)


OPEN_SCRIPT = """
import sys
print("ready", flush=True)
sys.stdin.readline()
open(sys.argv[1], "rb")
"""


def test_killed_opener_leaves_no_open_handle(
    store: blockstore.Store, home_mount: MountProcess, two: tuple[Path, Path]
) -> None:
    """The mount must close the handle that it opened, or the unlinked file would never be freed."""
    (two[1] / "opened").touch()
    with program(OPEN_SCRIPT, two[1] / "opened") as opens, store_paused(home_mount):
        resume(opens)
        wait_until(lambda: waits_in_kernel(opens))
        opens.kill()
        opens.wait()
    (two[1] / "opened").unlink()
    wait_until(lambda: store.file_tree("home").check() == ([], 0))


def test_timer_signal_does_not_fail_blocked_call(home_mount: MountProcess, two: tuple[Path, Path]) -> None:
    (two[0] / "size").write_bytes(bytes(7))
    with program(STAT_SCRIPT, two[1] / "size") as looks:
        with store_paused(home_mount):
            resume(looks)
            wait_until(lambda: is_alarm_pending(looks))
        assert looks.stdout.read() == "7\n"


def test_mount_exits_while_store_is_unreachable(
    home_mount: MountProcess, mount: Callable[..., MountProcess], store_path: str
) -> None:
    mounted = mount(store_path, "home")
    (mounted.directory / "kept").mkdir()
    with store_paused(home_mount):
        assert mounted.end(signal.SIGINT) in (0, 130)


def test_signal_just_after_lock_request_interrupts_it(two: tuple[Path, Path]) -> None:
    class Woken(Exception):
        pass

    def wake(number: int, frame: object) -> None:
        signal.setitimer(signal.ITIMER_REAL, 0)
        raise Woken

    def wait(seconds: float) -> None:
        # Repeat the timer, because the first signal may arrive too early.
        signal.setitimer(signal.ITIMER_REAL, seconds, 0.5)
        fcntl.flock(file, fcntl.LOCK_EX)

    previous = signal.signal(signal.SIGALRM, wake)
    with (two[0] / "race").open("wb") as first, (two[1] / "race").open("ab") as file:
        fcntl.flock(first, fcntl.LOCK_EX)
        for number in range(60):
            with pytest.raises(Woken):
                wait(0.0001 + number % 20 / 50_000)
    signal.signal(signal.SIGALRM, previous)
