"""The keeper: the process that mounts a tree with `--export` and holds `/dev/fuse` while servers change."""

from __future__ import annotations

import fcntl
import os
import signal
import time
from collections.abc import Callable, Generator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

from blockstore.codec.files.takeover_file import ConnectionRecord
from blockstore.errors import InvalidRequest, StoreLocked, Unavailable, in_use
from blockstore.gateway.fuse.mount_options import READ_ONLY
from blockstore.gateway.fuse.mounting import OwnMount, remount
from blockstore.gateway.fuse.takeover.kernel import has_ended
from blockstore.gateway.fuse.takeover.restarts import HANDOVER_SECONDS
from blockstore.gateway.fuse.takeover.state_dir import (
    create_state_dir,
    read_records,
    state_dir_in_use,
    unusable_state_dir,
)
from blockstore.gateway.fuse.takeover.supervisor import (
    ServerSupervisor,
    SupervisionEnd,
    SupervisionResult,
)
from blockstore.runtime.disk.directory_lock import DirectoryLock
from blockstore.runtime.loop.shutdown_signals import shutdown_signals

KEEPER_PID_NAME = "keeper.pid"
EXIT_SECONDS = 5.0
"""Time that a server needs, beyond its handover, to close an embedded store and exit."""


def keep_mount(
    name: str,
    directory: Path,
    state_dir: Path,
    arguments: Sequence[str],
    *,
    flags: int,
    allow_other: bool,
    kernel_read_ahead_bytes: int | None = None,
    on_ready: Callable[[str], None],
    on_busy: Callable[[], None],
) -> int:
    """Mount a tree, run servers with `arguments` until it is unmounted, and return the last exit code.

    SIGINT, SIGTERM and SIGHUP unmount it unless it is in use. Once it has left its directory, they also end
    its copies in other mount namespaces. `on_ready` gets the first server's line.

    Raises:
        Unavailable: The state directory is in use, or no further server could start. In the second case, the
            mount stays and fails all calls, so that no program writes to the directory below it.
    """
    if Path(os.path.realpath(state_dir)).is_relative_to(os.path.realpath(directory)):
        raise InvalidRequest(f"The state directory {state_dir} must be outside the mount point.")
    is_ready = is_interrupted = False
    own_mount = OwnMount(directory, kernel_read_ahead_bytes)

    def announce_once(line: str) -> None:
        nonlocal is_ready
        if not is_ready:
            is_ready = True
            if not flags & READ_ONLY and _is_fixed(state_dir) and own_mount.is_topmost():
                with suppress(InvalidRequest):  # this needs root, and the server refuses changes anyway
                    remount(directory, flags | READ_ONLY)
            on_ready(line)

    def end_mount() -> None:
        nonlocal is_interrupted
        if not is_ready:
            is_interrupted = True
            supervisor.stop()
        elif not has_ended(file):
            if not own_mount.try_unmount() and own_mount.is_attached():
                on_busy()
            elif not has_ended(file):
                supervisor.finish()

    with _claim_as_keeper(state_dir):
        file = own_mount.mount(name, flags, allow_other=allow_other)
        supervisor = ServerSupervisor(file, state_dir, arguments, on_ready=announce_once)
        try:
            end, exit_code = _supervise(supervisor, end_mount)
        finally:
            is_mounted = not has_ended(file)
            os.close(file)
            if is_mounted and (is_interrupted or not is_ready):
                with suppress(OSError):
                    own_mount.try_unmount(lazily=True)
    if end is SupervisionEnd.GAVE_UP:
        error = Unavailable(f"The server of the mount on {directory} could not be restarted.")
        error.next_step = "Correct the error that the server reported, and mount the tree again."
        raise error
    if end is SupervisionEnd.STOPPED:
        raise KeyboardInterrupt
    return exit_code if exit_code >= 0 else 128 - exit_code


def _supervise(supervisor: ServerSupervisor, on_signal: Callable[[], None]) -> SupervisionResult:
    """Run a supervisor in a thread, and call `on_signal` for each shutdown signal.

    The signals arrive through a pipe. Python does not run a handler for one that arrives just before a
    blocking call until that call returns, which for a healthy server is never.
    """
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    previous_writer = signal.set_wakeup_fd(writer)
    handlers = {number: signal.signal(number, lambda *_: None) for number in shutdown_signals()}
    try:
        with ThreadPoolExecutor(1) as pool:
            result = pool.submit(supervisor.run)
            result.add_done_callback(lambda _: os.write(writer, b"\0"))
            try:
                while os.read(reader, 1) != b"\0":
                    on_signal()
            finally:
                supervisor.stop()  # in case `on_signal` has raised
        return result.result()
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
        signal.set_wakeup_fd(previous_writer)
        os.close(reader)
        os.close(writer)


def _is_fixed(state_dir: Path) -> bool:
    """Return True if the server has found that it cannot write, because the tree is a mirror."""
    return any(isinstance(record, ConnectionRecord) and record.is_fixed for record in read_records(state_dir))


@contextmanager
def _claim_as_keeper(state_dir: Path) -> Generator[None]:
    """Become the only keeper of a state directory, once the server of a killed keeper has exited."""
    create_state_dir(state_dir)
    try:
        file = os.open(state_dir / KEEPER_PID_NAME, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise unusable_state_dir(state_dir, error) from error
    try:
        if not _wait_for(lambda: fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB), EXIT_SECONDS):
            pid = os.pread(file, 32, 0).strip()
            raise _keeper_is_running(state_dir, int(pid)) if pid.isdigit() else state_dir_in_use(state_dir)
        try:
            os.ftruncate(file, 0)
            is_free = _wait_for(
                lambda: DirectoryLock.take(state_dir).release(), HANDOVER_SECONDS + EXIT_SECONDS
            )
            os.write(file, b"%d\n" % os.getpid())
        except OSError as error:
            raise unusable_state_dir(state_dir, error) from error
        try:
            if not is_free:
                raise state_dir_in_use(state_dir)
            yield
        finally:
            os.ftruncate(file, 0)
    finally:
        os.close(file)


def _keeper_is_running(state_dir: Path, pid: int) -> Unavailable:
    return in_use(
        f"The state directory {state_dir} belongs to a mount whose keeper, process {pid}, is still running.",
        "Unmount that first, or give each mount its own state directory. If it is already unmounted, another "
        "mount namespace, such as that of a container or a sandboxed service, probably holds a copy. "
        f"`kill {pid}` then stores everything and ends the copy.",
    )


def _wait_for(take_lock: Callable[[], None], timeout_seconds: float) -> bool:
    """Try to take a lock whose holder may be exiting. Unmounting does not wait for a mount's processes."""
    deadline = time.monotonic() + timeout_seconds
    while True:
        try:
            take_lock()
        except BlockingIOError, StoreLocked:
            if time.monotonic() >= deadline:
                return False
            time.sleep(0.05)
        else:
            return True
