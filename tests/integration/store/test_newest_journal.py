"""A closed store whose newest journal file is missing, short or unreadable loses nothing by opening."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest

import blockstore
from blockstore.errors import BlockStoreError, Corrupt, PreconditionFailed
from blockstore.ids import MiB
from blockstore.node import scrub_driver
from blockstore.volume.chunks import floors_driver
from tests.support.command_line import CommandRunner, command
from tests.support.processes.rot import find_stored, flip_stored_byte
from tests.support.sparse_copies import copy_store
from tests.support.waiting import wait_until

__all__ = ["command"]

VALUES = {"old": b"first run", "early": b"second run", "large": bytes(2 * MiB), "last": b"the last write"}


def write_store(tmp_path: Path) -> Path:
    """Return the newest journal file. `older` has its copy from before `large`, and `intact` a final one."""
    with blockstore.open(tmp_path / "store") as store:
        store.create_bucket("b").put("old", VALUES["old"])
    with blockstore.open(tmp_path / "store") as store:
        bucket = store.bucket("b")
        bucket.put("early", VALUES["early"])
        path, _ = find_stored(tmp_path / "store", VALUES["early"])
        copy_store(path.parent, tmp_path / "older", "*.new")
        bucket.put("large", VALUES["large"])
        bucket.put("last", VALUES["last"])
    copy_store(path.parent, tmp_path / "intact")
    return path


def damage(tmp_path: Path, path: Path, accident: str) -> None:
    match accident:
        case "missing":
            path.unlink()
        case "older":
            (tmp_path / "older" / path.name).rename(path)
        case "truncated":
            os.truncate(path, 10_000)
        case "zeroed":
            with path.open("r+b") as file:
                file.write(bytes(65_536))
        case "renumbered":
            path.rename(path.with_name("00000777"))
        case "rotten":
            flip_stored_byte(tmp_path / "store", VALUES["last"])


def read_all(tmp_path: Path) -> dict[str, bytes]:
    with blockstore.open(tmp_path / "store") as store:
        bucket = store.bucket("b")
        return {entry.name: bucket.get(entry.name) for entry in bucket.list()}


def fail_reads(monkeypatch, path: Path, n_failures: int) -> None:
    real, failures = os.preadv, iter(range(n_failures))

    def preadv(fd, *args):
        if os.path.samestat(os.fstat(fd), path.stat()) and next(failures, None) is not None:
            raise OSError(errno.EIO, "Input/output error")
        return real(fd, *args)

    monkeypatch.setattr(os, "preadv", preadv)


def find_facts(store: blockstore.Store, code: str) -> list:
    return [fact for fact in store.status().facts if fact.code == code]


@pytest.mark.parametrize("accident", ["missing", "older", "truncated", "zeroed", "renumbered"])
def test_volume_is_damaged_until_the_file_is_complete(tmp_path: Path, accident: str) -> None:
    path = write_store(tmp_path)
    damage(tmp_path, path, accident)
    files = set(path.parent.iterdir())
    with blockstore.open(tmp_path / "store") as store:
        with pytest.raises(Corrupt):
            store.bucket("b").get("old")
        wait_until(lambda: find_facts(store, "volume-damaged"))
        assert path.exists() == (path in files)
    (tmp_path / "intact" / path.name).rename(path)
    assert read_all(tmp_path) == VALUES


def test_one_read_error_is_retried(tmp_path: Path, monkeypatch) -> None:
    fail_reads(monkeypatch, write_store(tmp_path), 1)
    assert read_all(tmp_path) == VALUES


def test_read_errors_lose_nothing_without_a_floor(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(floors_driver, "plan_floors", lambda *_: None)
    fail_reads(monkeypatch, write_store(tmp_path), 1_000_000)
    with pytest.raises(Corrupt):
        read_all(tmp_path)
    monkeypatch.undo()
    assert read_all(tmp_path) == VALUES


@pytest.mark.parametrize(
    ("accident", "n_left"),
    [("missing", 1), ("older", 2), ("truncated", 1), ("rotten", 3)],
)
def test_accepted_loss_keeps_the_rest(
    tmp_path: Path, command: CommandRunner, accident: str, n_left: int
) -> None:
    damage(tmp_path, write_store(tmp_path), accident)
    command("cluster", "accept-loss", "b", "--store", tmp_path / "store", "--yes")
    assert read_all(tmp_path) == dict(list(VALUES.items())[:n_left])
    with blockstore.open(tmp_path / "store") as store:
        store.bucket("b").put("new", b"value")
        assert [event.volume for event in store.audit_trail(kind="loss-accepted").events] == ["b"]
        with pytest.raises(PreconditionFailed):
            store.accept_loss("b")


def test_loss_is_accepted_neither_unconfirmed_nor_read_only(tmp_path: Path, command: CommandRunner) -> None:
    write_store(tmp_path).unlink()
    command("cluster", "accept-loss", "b", "--store", tmp_path / "store", code=64)
    with blockstore.open(tmp_path / "store", read_only=True) as store, pytest.raises(BlockStoreError):
        store.accept_loss("b")
    with pytest.raises(Corrupt):
        read_all(tmp_path)


def test_unreadable_file_is_kept_and_listed_until_it_is_deleted(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(scrub_driver, "FILE_CHECK_SECONDS", 0.1)
    monkeypatch.setattr(scrub_driver, "IDLE_SECONDS", 0.1)
    path = write_store(tmp_path).with_name("00000777")
    earlier, later = path.with_suffix(".unreadable"), path.with_name("00000777-1.unreadable")
    earlier.write_bytes(b"earlier")
    path.write_bytes(b"later")
    with blockstore.open(tmp_path / "store") as store:
        store.bucket("b").put("new", b"value")
        wait_until(lambda: any(later.name in fact.what for fact in find_facts(store, "files-unreadable")))
        assert (earlier.read_bytes(), later.read_bytes()) == (b"earlier", b"later")
        earlier.unlink()
        later.unlink()
        wait_until(lambda: not find_facts(store, "files-unreadable"))


def test_misnamed_file_is_reported_with_its_name(tmp_path: Path, caplog) -> None:
    path = write_store(tmp_path)
    for name in ("00000777", "#4711"):
        os.link(path, path.with_name(name))
    blockstore.open(tmp_path / "store").close()
    for name in ("00000777", "#4711"):
        assert any(name in message and path.name in message for message in caplog.messages)


@pytest.mark.parametrize("is_missing", [False, True])
def test_new_slots_take_the_name_of_no_missing_or_kept_file(tmp_path: Path, is_missing: bool) -> None:
    last = max(write_store(tmp_path).parent.glob("[0-9]" * 8))
    kept = tmp_path / "away" if is_missing else last.with_name(f"{int(last.name) + 1:08d}.new")
    last.rename(kept).write_bytes(b"content" * 2_000)
    with blockstore.open(tmp_path / "store") as store:
        for number in range(6):
            store.create_bucket(f"new-{number}").put("key", b"value")
    assert not last.exists()
    assert kept.read_bytes() == b"content" * 2_000
