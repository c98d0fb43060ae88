"""Freed slots keep no data, and a wipe never touches live data."""

import os
from contextlib import suppress
from random import Random

import pytest
import trio

from blockstore.codec.checksum import crc32c
from blockstore.codec.files.fragment_file import DATA_START, HEADER_BYTES, LOG_START
from blockstore.codec.messages import FragmentSpec
from blockstore.config import RESERVE_JOURNAL_BYTES
from blockstore.errors import Busy, DiskFailed, NoSpace
from blockstore.ids import KiB, MiB
from blockstore.runtime.disk.real_disk import open_real_disk
from blockstore.runtime.interfaces import FileWrite
from tests.support.simulator.disk import PowerLost, SimFile
from tests.unit.node.disks import bytes_for, chunk, file_of

A, B = chunk(1), chunk(2)
MARKER = b"wipe-me!"
SECRET = MARKER * 40_000


def wait_for_wipes(harness):
    outcomes = []
    harness.store.when_wiped(outcomes.append)
    harness.disk.settle()
    (outcome,) = outcomes
    return outcome


@pytest.fixture
def written(harness):
    harness.appended(A, 0, SECRET)
    assert harness.disk.find(MARKER)
    return harness


def test_freed_slot_keeps_neither_data_nor_checksums(written):
    name = file_of(written, A)
    assert written.deleted(A) is None
    assert written.disk.has(name)
    assert not written.disk.find(MARKER)
    assert not any(written.disk.peek(name, LOG_START, 4096))


def test_reserved_slot_is_wiped_and_keeps_its_space(harness):
    harness.disk.capacity_bytes -= harness.disk.free_bytes()
    spec, outcomes = FragmentSpec(0, 1, 2, RESERVE_JOURNAL_BYTES), []
    harness.store.append(A, 1, 0, memoryview(SECRET), crc32c(SECRET), spec, outcomes.append, vital=True)
    harness.disk.settle()
    assert outcomes == [len(SECRET)]
    assert harness.deleted(A) is None
    assert not harness.disk.find(MARKER)
    assert harness.disk.free_bytes() == 0


def test_slot_is_not_taken_before_its_wipe(written, monkeypatch):
    submit_wipe, delayed, data = SimFile.submit_wipe, [], bytes_for(1, 50_000)
    monkeypatch.setattr(SimFile, "submit_wipe", lambda *arguments: delayed.append(arguments))
    assert written.deleted(A) is None
    assert written.appended(B, 0, data) == len(data)
    submit_wipe(*delayed.pop())
    written.disk.settle()
    assert written.read(B, 0, len(data)) == data


@pytest.mark.parametrize("n_steps", range(10))
def test_start_finishes_an_interrupted_wipe(written, n_steps):
    written.disk.cut_after(n_steps)
    with suppress(PowerLost):
        written.deleted(A)
    written.crash(Random(n_steps))
    if written.state(A) is None:
        assert not written.disk.find(MARKER)
    else:
        assert written.read(A, 0, len(SECRET)) == SECRET


def test_start_leaves_a_slot_with_an_outdated_free_header(harness):
    harness.appended(A, 0, b"first")
    name = file_of(harness, A)
    harness.deleted(A)
    free = harness.disk.peek(name, 0, HEADER_BYTES)
    harness.appended(B, 0, SECRET)
    harness.appended(B, len(SECRET), SECRET)
    assert file_of(harness, B) == name
    harness.disk.overwrite(name, 0, free)
    harness.restart()
    assert harness.store.inventory.unreadable
    assert harness.disk.peek(name, DATA_START, len(SECRET)) == SECRET


@pytest.mark.parametrize("error", [DiskFailed("sim", "Input/output error"), NoSpace("sim")])
def test_failed_wipe_removes_the_file_and_blocks_no_delete(written, error):
    name = file_of(written, A)
    written.disk.inject("write", error, name, after=1)
    assert written.deleted(A) is None
    assert not written.disk.has(name)
    assert written.store.suspect == isinstance(error, DiskFailed)
    assert wait_for_wipes(written) is None


def test_slot_that_can_be_neither_wiped_nor_removed_is_reported(written, monkeypatch):
    error = DiskFailed("sim", "Input/output error")
    written.disk.inject("write", error, file_of(written, A), after=1)
    monkeypatch.setattr(written.disk, "submit_remove", lambda _, on_done: on_done(error))
    assert written.deleted(A) is None
    assert wait_for_wipes(written) is error


def test_waiting_includes_a_wipe_in_progress(written):
    leftovers = []
    written.store.delete(A, 1, lambda _: None)
    written.store.when_wiped(lambda error: leftovers.append((error, written.disk.find(MARKER))))
    written.disk.settle()
    assert leftovers == [(None, [])]


@pytest.mark.parametrize("is_restarted", [False, True])
def test_append_that_a_seal_cut_off_is_wiped_on_request(harness, is_restarted):
    harness.appended(A, 0, b"live")
    harness.appended(A, 4, SECRET)
    harness.sealed(A, 4)
    if is_restarted:
        harness.restart()
    assert harness.disk.find(MARKER)
    assert wait_for_wipes(harness) is None
    assert not harness.disk.find(MARKER)
    harness.crash(Random(0))
    assert harness.read(A, 0, 4) == b"live"


@pytest.mark.parametrize("is_restarted", [False, True])
def test_piece_that_reaches_beyond_the_seal_stays_readable(harness, monkeypatch, is_restarted):
    monkeypatch.setattr("tests.support.simulator.disk_content.ALLOCATION_BYTES", 4 * KiB)
    harness.appended(A, 0, SECRET)
    harness.sealed(A, 1000)
    if is_restarted:
        harness.restart()
    assert wait_for_wipes(harness) is None
    assert harness.read(A, 0, 1000) == SECRET[:1000]


def test_failed_wipe_of_a_tail_is_final(harness):
    harness.appended(A, 0, b"live")
    harness.appended(A, 4, SECRET)
    harness.sealed(A, 4)
    harness.disk.inject("sync", error := DiskFailed("sim", "Input/output error"), file_of(harness, A))
    assert [wait_for_wipes(harness) for _ in range(2)] == [error, error]


def test_closing_ends_the_wait(written):
    outcomes = []
    written.store.delete(A, 1, lambda _: None)
    written.store.when_wiped(outcomes.append)
    written.store.close()
    written.disk.settle()
    assert list(map(type, outcomes)) == [DiskFailed]


def test_retried_delete_spares_the_next_fragment_of_the_slot(written, monkeypatch):
    name, data = file_of(written, A), bytes_for(1, 50_000)
    with monkeypatch.context() as patches:  # As when the fence file must grow without a free descriptor.
        patches.setattr(written.store._fence_store, "remember", lambda _, on_done: on_done(Busy("files")))
        assert isinstance(written.deleted(A), Busy)
    written.appended(B, 0, data)
    assert file_of(written, B) == name
    assert written.deleted(A) is None
    assert written.read(B, 0, len(data)) == data


def test_slot_is_wiped_where_holes_cannot_be_punched(written, monkeypatch):
    monkeypatch.setattr(SimFile, "trim", lambda *_: None)
    written.deleted(A)
    assert not written.disk.find(MARKER)


def test_real_file_is_wiped_without_allocating_its_holes(tmp_path):
    async def wipe():
        async with open_real_disk(tmp_path, key=None) as disk:
            file = disk.open("slot", 64 * MiB, [(0, 64 * KiB)])
            file.write([FileWrite(0, (SECRET,)), FileWrite(32 * MiB + 5, (SECRET,))])
            allocated_bytes = file.allocated_bytes()
            file.wipe(13)
            assert file.allocated_bytes() == allocated_bytes
            file.close()

    trio.run(wipe)
    assert os.path.getsize(tmp_path / "slot") == 64 * MiB
    assert (tmp_path / "slot").read_bytes().rstrip(b"\0") == SECRET[:13]
