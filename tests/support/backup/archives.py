"""Sample volumes for archives, and interruptions after each step that changes a store or repository."""

from __future__ import annotations

import itertools
import os
import random
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

import blockstore
from blockstore.backup.archive import create, recall, records
from blockstore.backup.volume import BackupVolume
from blockstore.ids import KiB, MiB
from blockstore.runtime.object_store import DirectoryStore
from blockstore.s3_client.store import BucketStore

SECRET = "correct horse"
KINDS = ("bucket", "block", "tree")

STEPS = (
    (DirectoryStore, "create"), (DirectoryStore, "delete"), (BucketStore, "create"), (BucketStore, "delete"),
    (create, "change_record"), (recall, "change_record"), (records, "change_record"),
    (create, "verify_version"), (records, "release_volume"), (recall, "reserve_inode_numbers"),
    (BackupVolume, "change"), (BackupVolume, "put"), (BackupVolume, "take"),
)  # fmt: skip


class Interrupted(BaseException):
    """Stands for the death of the client. No handler in the product catches it."""


def fill(store: blockstore.Store, kind: str, name: str) -> None:
    """Create a volume with the snapshots `v1` and `v2`. Each state adds, changes and removes data."""
    data = random.Random(1).randbytes
    volume: Any
    if kind == "block":
        volume = store.create_block_device(name, 8 * MiB)
        put = lambda key, value: volume.write("abcd".index(key) * 2 * MiB + 100, value)  # noqa: E731
        remove = lambda key: volume.write_zeroes("abcd".index(key) * 2 * MiB, 2 * MiB)  # noqa: E731
    elif kind == "tree":
        volume = store.create_file_tree(name)
        put, remove = volume.write, volume.unlink
    else:
        volume = store.create_bucket(name)
        put, remove = volume.put, volume.delete
    put("a", data(MiB + 5 * KiB))
    put("b", data(100))
    put("c", data(10))
    volume.snapshot("v1")
    put("b", data(100))
    remove("c")
    volume.snapshot("v2")
    remove("a")
    put("d", data(9 * KiB))


def read_states(store: blockstore.Store, kind: str, name: str) -> list[tuple[str, object]]:
    """Return the content of both snapshots and of the current state."""
    volume: Any = {"bucket": store.bucket, "block": store.block_device, "tree": store.file_tree}[kind](name)

    def read(state: Any) -> object:
        if kind == "block":
            return state.read(0, state.size)
        if kind == "tree":
            return {path: state.read(path) for path in state.listdir("/")}
        return {info.name: state.get(info.name) for info in state.list()}

    return [*((snapshot, read(volume.at(snapshot))) for snapshot in ("v1", "v2")), ("", read(volume))]


def run_command(store: blockstore.Store, command: str, name: str, location: str) -> None:
    """Archive, recall or forget the volume."""
    if command == "archive":
        store.archive(name, location, key=SECRET)
    elif command == "recall":
        store.recall(name, key=SECRET)
    else:
        store.forget_archive(name, key=SECRET)


@contextmanager
def stopped_after(n_steps: int, stop: Callable[[], None]) -> Iterator[None]:
    """Call `stop` after the given number of steps, and before every later step."""
    numbers, is_stopped = itertools.count(1), False

    def wrap(step: Callable[..., object]) -> Callable[..., object]:
        def counted(*arguments: object) -> object:
            nonlocal is_stopped
            if is_stopped:
                stop()
            result = step(*arguments)
            if next(numbers) == n_steps:
                is_stopped = True
                stop()
            return result

        return counted

    with pytest.MonkeyPatch.context() as patch:
        for owner, name in STEPS:
            patch.setattr(owner, name, wrap(getattr(owner, name)))
        yield


def check_and_finish(store: blockstore.Store, kind: str, name: str, expected: object) -> None:
    """Assert that the volume is complete, or else that its archive is, by recalling it."""
    if records.fetch_volume_view(store, name) is None:
        with pytest.raises(blockstore.Archived):
            read_states(store, kind, name)
        store.recall(name, key=SECRET)
    assert read_states(store, kind, name) == expected
    assert not [view.name for view in store.status().volumes if view.name.startswith("#")]


def interrupt_every_step(
    open_store: Callable[[], Any], kind: str, location: str, attempt: Callable[[str, int], bool]
) -> dict[str, int]:
    """Interrupt each command after each of its steps, resume it, and return the number of interruptions.

    `attempt(command, n_steps)` runs a command on the volume `cold` and returns True if it was interrupted.
    """
    with open_store() as store:
        fill(store, kind, "cold")
        expected = read_states(store, kind, "cold")
    counts = dict.fromkeys(("archive", "recall", "forget"), 0)
    pending = set(counts)
    for n_steps in itertools.count(1):
        for command in counts:
            if command in pending and attempt(command, n_steps):
                counts[command] += 1
            else:
                pending.discard(command)
            with open_store() as store:
                states = {archive.name: archive.state for archive in store.archives()}
                has_volume = records.fetch_volume_view(store, "cold") is not None
                if has_volume or command != "archive":
                    check_and_finish(store, kind, "cold", expected)
                if (command == "archive" and has_volume) or (command == "forget" and states):
                    run_command(store, command, "cold", location)
        if not pending:
            return counts
    raise AssertionError


def run_until_killed(directory: Path, command: str, location: str, n_steps: int, env: dict[str, str]) -> None:
    """Run a command on an embedded store, and kill this process after the given number of steps."""
    os.environ.update(env)
    with (
        blockstore.open(directory) as store,
        stopped_after(n_steps, lambda: os.kill(os.getpid(), signal.SIGKILL)),
    ):
        run_command(store, command, "cold", location)
