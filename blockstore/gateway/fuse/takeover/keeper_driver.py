"""The keeper: the process that mounts a tree with `--export` and holds `/dev/fuse` while servers change."""

from __future__ import annotations

import errno
import fcntl
import os
import signal
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from blockstore.codec.files.takeover_file import ConnectionRecord
from blockstore.errors import InvalidRequest, StoreLocked, Unavailable
from blockstore.gateway.fuse.mount_options import READ_ONLY
from blockstore.gateway.fuse.mounting import is_tree_mounted, mount, remount, unmount
from blockstore.gateway.fuse.takeover.kernel_driver import has_ended
from blockstore.gateway.fuse.takeover.restarts import HANDOVER_SECONDS
from blockstore.gateway.fuse.takeover.state_dir_driver import (
    create_state_dir,
    read_records,
    state_dir_in_use,
    unusable_state_dir,
)
from blockstore.gateway.fuse.takeover.supervisor_driver import ServerSupervisor, SupervisionEnd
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
    on_ready: Callable[[str], None],
    on_busy: Callable[[], None],
) -> int:
    """Mount a tree, run servers with `arguments` until it is unmounted, and return the last exit code.

    SIGINT, SIGTERM and SIGHUP unmount it unless it is in use. `on_ready` gets the first server's line.

    Raises:
        Unavailable: The state directory is in use, or no further server could start. In the second case, the
            mount stays and fails all calls, so that no program writes to the directory below it.
    """
    if Path(os.path.realpath(state_dir)).is_relative_to(os.path.realpath(directory)):
        raise InvalidRequest(f"The state directory {state_dir} must be outside the mount point.")
    is_ready = is_interrupted = False

    def announce_once(line: str) -> None:
        nonlocal is_ready
        if not is_ready:
            is_ready = True
            if not flags & READ_ONLY and _is_fixed(state_dir):
                with suppress(InvalidRequest):  # this needs root, and the server refuses changes anyway
                    remount(directory, flags | READ_ONLY)
            on_ready(line)

    def end_mount(*_: object) -> None:
        nonlocal is_interrupted
        if not is_ready:
            is_interrupted = True
            supervisor.stop()
        elif not has_ended(file):
            try:
                unmount(directory)
            except OSError as error:
                if error.errno != errno.EBUSY and is_tree_mounted(directory):
                    raise
                on_busy()  # it is in use, possibly after a lazy unmount

    with _claim_as_keeper(state_dir):
        file = mount(directory, name, flags, allow_other=allow_other)
        supervisor = ServerSupervisor(file, state_dir, arguments, on_ready=announce_once)
        handlers = {number: signal.signal(number, end_mount) for number in shutdown_signals()}
        try:
            end, exit_code = supervisor.run()
        finally:
            for number, handler in handlers.items():
                signal.signal(number, handler)
            is_mounted = not has_ended(file)
            os.close(file)
            if is_mounted and (is_interrupted or not is_ready):
                with suppress(OSError):
                    unmount(directory, lazily=True)
    if end is SupervisionEnd.GAVE_UP:
        error = Unavailable(f"The server of the mount on {directory} could not be restarted.")
        error.next_step = "Correct the error that the server reported, and mount the tree again."
        raise error
    if end is SupervisionEnd.STOPPED:
        raise KeyboardInterrupt
    return exit_code if exit_code >= 0 else 128 - exit_code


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
        _wait_for(state_dir, lambda: fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB), EXIT_SECONDS)
        _wait_for(state_dir, lambda: DirectoryLock.take(state_dir).release(), HANDOVER_SECONDS + EXIT_SECONDS)
        os.ftruncate(file, 0)
        os.write(file, b"%d\n" % os.getpid())
        try:
            yield
        finally:
            os.ftruncate(file, 0)
    finally:
        os.close(file)


def _wait_for(state_dir: Path, take_lock: Callable[[], None], timeout_seconds: float) -> None:
    """Take a lock whose holder may be exiting. Unmounting does not wait for a mount's processes."""
    deadline = time.monotonic() + timeout_seconds
    while True:
        try:
            take_lock()
        except (BlockingIOError, StoreLocked) as error:
            if time.monotonic() >= deadline:
                raise state_dir_in_use(state_dir) from error
            time.sleep(0.05)
        else:
            return
