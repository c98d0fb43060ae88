"""Fixtures in which a server takes over a mount after a crash or a handover that the test causes."""

from __future__ import annotations

import ctypes
import errno
import os
import signal
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

import blockstore
import blockstore.aio
from blockstore.codec.files.takeover_file import RequestRecord
from blockstore.gateway.fuse.lost_writes import LOST_WRITES_XATTR
from blockstore.gateway.fuse.protocol import RENAME_EXCHANGE
from blockstore.gateway.fuse.takeover.state_dir import read_records
from tests.support.mounts.exported import HeldMount, errno_of
from tests.support.mounts.fixtures import NUMBERS

NEW = os.O_RDWR | os.O_CREAT


class Scene(HeldMount):
    """A held mount of a new tree, and the files that a test has opened in it."""

    def __init__(self, store: blockstore.Store, store_path: str, directory: Path, *options: str) -> None:
        self.name = f"held{next(NUMBERS)}"
        self.tree = store.create_file_tree(self.name)
        super().__init__(store_path, self.name, directory, *options)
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
def begin(store: blockstore.Store, store_path: str, tmp_path: Path) -> Iterator[Callable[..., Scene]]:
    scenes: list[Scene] = []

    def begin_scene(*options: str, fault: str = "") -> Scene:
        scenes.append(Scene(store, store_path, tmp_path / str(len(scenes)), *options))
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


def is_in_progress(scene: Scene, op: int) -> bool:
    return any(isinstance(record, RequestRecord) and record.op == op for record in read_records(scene.state))


def exchange(first: Path, second: Path) -> None:
    current_directory, libc = -100, ctypes.CDLL(None, use_errno=True)
    if libc.renameat2(current_directory, bytes(first), current_directory, bytes(second), RENAME_EXCHANGE):
        raise OSError(ctypes.get_errno(), "renameat2")
