"""LMDB through several mounts of one tree. `make programs` installs it."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from blockstore.gateway.fuse.mounting import unmount
from tests.support.mounts.fixtures import MountProcess, here, home_mount, mount, namespace, store, store_path
from tests.support.mounts.takeover import Scene, begin
from tests.support.waiting import LIMIT_SECONDS, wait_until

__all__ = ["begin", "here", "home_mount", "mount", "namespace", "store", "store_path"]

pytest.importorskip("lmdb", reason="`make programs` installs it")

REFUSED = "LockError"
PROGRAM = """
import json, sys, lmdb
for line in sys.stdin:
    command, *arguments = json.loads(line)
    result = None
    try:
        if command == "open":
            environment = lmdb.open(arguments[0], **arguments[1])
        elif command == "close":
            environment.close()
        elif command == "increment":
            with environment.begin(write=True) as transaction:
                count = int(transaction.get(b"count", b"0")) + 1
                transaction.put(b"count", b"%d" % count)
                transaction.put(b"%d" % count, bytes(5000))
        else:
            with environment.begin() as transaction:
                result = int(transaction.get(b"count"))
                assert sum(1 for _ in transaction.cursor()) == result + 1
    except lmdb.Error as error:
        result = type(error).__name__
    print(json.dumps(result), flush=True)
"""
LAYOUTS = pytest.mark.parametrize("subdir", [True, False], ids=["directory", "file"])


class LmdbClient:
    def __init__(self) -> None:
        command = [sys.executable, "-c", PROGRAM]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def send(self, *request: object) -> None:
        print(json.dumps(request), file=self.process.stdin, flush=True)

    def receive(self) -> Any:
        assert self.process.stdout is not None
        return json.loads(self.process.stdout.readline() or '"exited"')

    def run(self, *request: object) -> Any:
        self.send(*request)
        return self.receive()

    def open(self, directory: Path, **options: bool) -> Any:
        return self.run("open", str(directory / "db"), options)

    def kill(self) -> None:
        if self.process.returncode is None:
            self.process.kill()
            self.process.communicate(timeout=LIMIT_SECONDS)


Start = Callable[[], LmdbClient]


@pytest.fixture
def start() -> Iterator[Start]:
    clients: list[LmdbClient] = []

    def start_client() -> LmdbClient:
        clients.append(LmdbClient())
        return clients[-1]

    yield start_client
    for client in clients:
        client.kill()


@pytest.fixture(scope="module")
def others(home_mount: MountProcess, store_path: str, mount: Callable[..., MountProcess]) -> list[Path]:
    return [mount(store_path, "home").directory for _ in range(2)]


@pytest.fixture
def views(here: Path, others: list[Path]) -> list[Path]:
    """A new directory, as three mounts see it."""
    return [here, *(other / here.name for other in others)]


@LAYOUTS
def test_second_mount_is_refused(views: list[Path], start: Start, subdir: bool) -> None:
    first, local, remote = start(), start(), start()
    assert first.open(views[0], subdir=subdir) is None
    assert remote.open(views[1], subdir=subdir) == REFUSED
    assert local.open(views[0], subdir=subdir) is None
    for client in (first, local) * 5:
        assert client.run("increment") is None
    assert remote.open(views[1], subdir=subdir, readonly=True) == REFUSED
    first.run("close")
    local.run("close")
    assert remote.open(views[1], subdir=subdir) is None
    assert remote.run("count") == 10


@LAYOUTS
@pytest.mark.parametrize("options", [{}, {"sync": False}, {"sync": False, "writemap": True}], ids=str)
def test_mounts_take_turns(views: list[Path], start: Start, subdir: bool, options: dict[str, bool]) -> None:
    client = start()
    for turn in range(10):
        assert client.open(views[turn % 2], subdir=subdir, **options) is None
        assert [client.run("increment"), client.run("increment")] == [None, None]
        if turn % 3 == 2:
            client.kill()
            client = start()
        else:
            client.run("close")
    assert client.open(views[2], subdir=subdir, readonly=True) is None
    assert client.run("count") == 20


@LAYOUTS
@pytest.mark.parametrize("lock", [True, False], ids=["locked", "unlocked"])
def test_all_mounts_read_concurrently(views: list[Path], start: Start, subdir: bool, lock: bool) -> None:
    writer, readers = start(), [start() for _ in range(6)]
    assert [writer.open(views[0], subdir=subdir), writer.run("increment"), writer.run("close")] == [None] * 3
    (views[0] / ("db/lock.mdb" if subdir else "db-lock")).unlink()  # as in a downloaded data set
    for reader, view in zip(readers, views * 2, strict=True):
        reader.send("open", str(view / "db"), {"subdir": subdir, "readonly": True, "lock": lock})
    assert [reader.receive() for reader in readers] == [None] * 6
    assert [reader.run("count") for reader in readers * 3] == [1] * 18
    assert writer.open(views[0], subdir=subdir) == (REFUSED if lock else None)


@pytest.mark.parametrize("number", [signal.SIGSTOP, signal.SIGKILL], ids=["paused", "killed"])
def test_mount_continues_after_another_has_stopped(
    here: Path, store_path: str, mount: Callable[..., MountProcess], start: Start, number: int
) -> None:
    old, new = start(), start()
    stopped = mount(store_path, "home")
    other = mount(store_path, "home", program="tests.support.mounts.impatient")
    assert [old.open(stopped.directory / here.name), *map(old.run, ["increment"] * 3)] == [None] * 4
    stopped.process.send_signal(number)
    try:
        wait_until(lambda: new.open(other.directory / here.name) is None)
        assert [new.run("increment"), new.run("count")] == [None, 4]
    finally:
        stopped.process.send_signal(signal.SIGCONT)
    assert old.run("increment") is not None
    old.kill()
    stopped.end()
    if number == signal.SIGKILL:
        unmount(stopped.directory, lazily=True)
    assert [new.run("increment"), new.run("close"), new.open(here), new.run("count")] == [None, None, None, 5]


def test_writer_keeps_the_database_across_takeovers(
    begin: Callable[..., Scene], store_path: str, mount: Callable[..., MountProcess], start: Start
) -> None:
    held, writer, remote = begin(), start(), start()
    other = mount(store_path, held.name).directory
    assert [writer.open(held.path), writer.run("increment")] == [None, None]
    held.hand_over()
    assert writer.run("increment") is None
    assert remote.open(other) == REFUSED
    held.crash()
    n_commits = 2 + (writer.run("increment") is None)  # it fails if the crash has lost writes
    writer.kill()
    assert [remote.open(other), remote.run("count")] == [None, n_commits]
