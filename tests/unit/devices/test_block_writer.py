"""Block device writer fencing on a fake clock: holds, takeover and revalidation."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any, cast

import pytest

from blockstore.client.session import VolumeSession
from blockstore.codec.messages import ABSENT, ANY, WriteMany, WriteResponse
from blockstore.devices import fencing, group_snapshot
from blockstore.devices.fencing import (
    HOLD_SECONDS,
    MAP_SECONDS,
    DeviceWriterState,
    fetch_mark,
    grow,
    put_mark,
    take_over,
)
from blockstore.errors import InvalidRequest, NotFound, PreconditionFailed, TakenOver
from blockstore.ids import VolumeId
from blockstore.models import block
from blockstore.models.block import WriterRecord
from blockstore.models.block_cache import ZEROED
from tests.unit.models.test_write_scheduler import FakeEvent

OWN_TOKEN, OTHER_TOKEN = b"mine----", b"other---"


class Session:
    """A fake owner session that stores the writer key. Time advances only in `sleep`."""

    name = "vm"
    volume = VolumeId(1)
    is_over = False

    def __init__(self, mark: WriterRecord | None = None) -> None:
        self.time = 100.0
        self.sequence, self.mark = 7, mark
        self.n_asked = 0
        self.size, self.n_resized = 4096, 3
        self.later: list[tuple[float, Callable[[], None]]] = []
        caller = SimpleNamespace(now=lambda: self.time, sleep=self.sleep)
        self.cluster = SimpleNamespace(caller=caller, rng=random.Random(1))

    async def sleep(self, seconds: float) -> None:
        self.time += seconds
        while self.later and self.later[0][0] <= self.time:
            self.later.pop(0)[1]()

    def put(self, mark: WriterRecord) -> None:
        self.sequence, self.mark = self.sequence + 1, mark

    async def fetch_entry(self, key: bytes, *_: object) -> object:
        assert key == block.WRITER_KEY
        self.n_asked += 1
        if self.mark is None:
            raise NotFound("object 'w'")
        return SimpleNamespace(sequence=self.sequence, meta=self.mark.meta)

    async def fetch(self, key: bytes, *_: object) -> tuple[int, bytes]:
        assert key == block.HEADER_KEY
        return self.n_resized, block.encode_header(self.size)

    async def request(self, op: WriteMany, timeout: float, payload: Sequence[Any] = ()) -> WriteResponse:
        (change,) = (change for change in op.changes if change.key != block.MERGE_PERMIT_KEY)
        if change.key == block.HEADER_KEY:
            if (change.expected, op.conditions) != (self.n_resized, ((block.WRITER_KEY, self.sequence),)):
                raise PreconditionFailed("h")
            [header] = payload
            self.size, self.n_resized = block.decode_header(header), self.n_resized + 1
            return WriteResponse(self.n_resized)
        if change.expected not in (ANY, self.sequence if self.mark else ABSENT):
            raise PreconditionFailed("w")
        self.put(block.decode_writer_record(change.meta or b""))
        return WriteResponse(self.sequence)


def as_session(session: Session) -> VolumeSession:
    return cast("VolumeSession", session)


def writer_of(session: Session) -> DeviceWriterState:
    return DeviceWriterState(OWN_TOKEN, 5, session.sequence, 4096, FakeEvent)


async def test_writer_resumes_when_hold_is_released() -> None:
    session = Session(WriterRecord(OWN_TOKEN, b"hold-one"))
    session.later = [(101.0, lambda: session.put(WriterRecord(OWN_TOKEN)))]
    writer = writer_of(session)
    assert await writer.confirm_unheld(as_session(session), 5) == session.sequence == 8
    assert session.time == pytest.approx(101.0, abs=0.02)
    assert writer.held is None


async def test_writer_breaks_expired_hold() -> None:
    session = Session(WriterRecord(OWN_TOKEN, b"hold-one"))
    writer = writer_of(session)
    sequence = await writer.confirm_unheld(as_session(session), 5)
    assert (session.mark, session.sequence) == (WriterRecord(OWN_TOKEN), sequence)
    assert writer.sequence == sequence == 8
    assert session.time - 100 == pytest.approx(HOLD_SECONDS, abs=0.02)


async def test_each_hold_has_its_own_timeout() -> None:
    """A client that takes frequent snapshots must not be mistaken for a dead one."""
    session = Session(WriterRecord(OWN_TOKEN, b"hold-one"))
    half = HOLD_SECONDS / 2 + 0.1
    session.later = [
        (100 + half, lambda: session.put(WriterRecord(OWN_TOKEN, b"hold-two"))),
        (100 + 2 * half, lambda: session.put(WriterRecord(OWN_TOKEN, b"hold-3--"))),
        (100 + 3 * half, lambda: session.put(WriterRecord(OWN_TOKEN))),
    ]
    await writer_of(session).confirm_unheld(as_session(session), 5)
    assert session.time == pytest.approx(100 + 3 * half, abs=0.02)
    assert session.sequence == 10, "it has ended none of them"


async def test_repeated_hold_restarts_timeout() -> None:
    session = Session(WriterRecord(OWN_TOKEN, b"hold-one"))
    writer = writer_of(session)
    session.later = [(102.0, lambda: session.put(WriterRecord(OWN_TOKEN)))]
    await writer.confirm_unheld(as_session(session), 5)
    session.time = 200.0
    session.put(WriterRecord(OWN_TOKEN, b"hold-one"))
    await writer.confirm_unheld(as_session(session), 5)
    assert session.time - 200 == pytest.approx(HOLD_SECONDS, abs=0.02)


async def test_takeover_raises_and_clears_cached_index() -> None:
    session = Session(WriterRecord(OWN_TOKEN))
    writer = writer_of(session)
    writer.map.note_written(0, ZEROED, {})
    assert writer.map.n_entries == 1
    writer.check("vm")
    session.put(WriterRecord(OTHER_TOKEN, b"hold-one"))
    with pytest.raises(TakenOver, match="'vm'"):
        await writer.confirm_unheld(as_session(session), 5)
    assert writer.map.n_entries == 0
    with pytest.raises(TakenOver, match="'vm'"):
        writer.check("vm")
    assert await writer.find_map(as_session(session), 5) is None


async def test_cached_index_is_revalidated_after_one_second() -> None:
    session = Session(WriterRecord(OWN_TOKEN))
    writer = writer_of(session)
    assert await writer.find_map(as_session(session), 5) is writer.map
    assert session.n_asked == 1, "it has never been told that it is the writer"
    session.time += MAP_SECONDS - 0.01
    assert await writer.find_map(as_session(session), 5) is writer.map
    assert session.n_asked == 1
    session.time += 0.01
    assert await writer.find_map(as_session(session), 5) is writer.map
    assert session.n_asked == 2
    session.time += MAP_SECONDS
    session.put(WriterRecord(OTHER_TOKEN))
    assert await writer.find_map(as_session(session), 5) is None
    assert writer.scheduler.is_lost


async def test_read_during_hold_does_not_unblock_writes() -> None:
    """Writes are conditional on the known sequence, so adopting the hold's sequence would bypass it."""
    session = Session(WriterRecord(OWN_TOKEN))
    writer = writer_of(session)
    session.put(WriterRecord(OWN_TOKEN, b"hold-one"))
    assert await writer.find_map(as_session(session), 5) is writer.map
    assert (writer.sequence, writer.confirmed) == (7, session.time)
    session.put(WriterRecord(OWN_TOKEN))
    assert await writer.confirm_unheld(as_session(session), 5) == writer.sequence == 9


async def test_cached_index_is_unused_after_uncertain_write_or_deletion() -> None:
    session = Session(WriterRecord(OWN_TOKEN))
    writer = writer_of(session)
    turn = writer.scheduler.enter(0, 1)
    writer.scheduler.remove(turn, in_doubt=True)
    assert await writer.find_map(as_session(session), 5) is None
    other = writer_of(session)
    session.is_over = True
    assert await other.find_map(as_session(session), 5) is None


def test_stale_update_is_ignored() -> None:
    writer = writer_of(Session())
    writer.learn(9, 50.0)
    writer.learn(8, 40.0)
    assert (writer.sequence, writer.confirmed) == (9, 50.0)
    writer.learn(8, 60.0)
    writer.learn(10, 55.0)
    assert (writer.sequence, writer.confirmed) == (10, 60.0)


def test_no_two_versions_have_the_same_metadata() -> None:
    writer = DeviceWriterState(OWN_TOKEN, 2**64 - 2, 1, 1, FakeEvent)
    metas = [writer.new_meta() for _ in range(5)]
    assert len(set(metas)) == 5
    assert {len(meta) for meta in metas} == {block.TOKEN_BYTES}


def test_a_child_process_may_not_write(monkeypatch: pytest.MonkeyPatch) -> None:
    writer = writer_of(Session())
    monkeypatch.setattr(fencing, "process_id", lambda: -1)
    with pytest.raises(InvalidRequest, match="fork"):
        writer.check("vm")


async def test_takeover_always_writes_new_token() -> None:
    for mark in (None, WriterRecord(OTHER_TOKEN), WriterRecord(OTHER_TOKEN, b"hold-one")):
        session = Session(mark)
        first = await take_over(as_session(session), FakeEvent, 5)
        assert (first.size, first.sequence) == (4096, session.sequence)
        assert session.mark == WriterRecord(first.token)
        second = await take_over(as_session(session), FakeEvent, 5)
        assert second.token != first.token
        assert second.new_meta()[:6] != first.new_meta()[:6]


async def test_missing_writer_key_means_no_writer() -> None:
    session = Session()
    assert await fetch_mark(as_session(session), 5) == (ABSENT, WriterRecord(bytes(8)))
    assert await put_mark(as_session(session), WriterRecord(OWN_TOKEN), ABSENT, 5) == 8
    assert await fetch_mark(as_session(session), 5) == (8, WriterRecord(OWN_TOKEN))
    with pytest.raises(PreconditionFailed):
        await put_mark(as_session(session), WriterRecord(OWN_TOKEN), 7, 5)


async def test_grow_waits_for_hold_until_timeout() -> None:
    session = Session(WriterRecord(OWN_TOKEN, b"hold-one"))
    session.later = [(101.0, lambda: session.put(WriterRecord(OWN_TOKEN)))]
    await grow(as_session(session), 8192, 5)
    assert (session.size, session.mark) == (8192, WriterRecord(OWN_TOKEN))
    assert session.time == pytest.approx(101.0, abs=0.02)
    session.put(WriterRecord(OWN_TOKEN, b"hold-two"))
    await grow(as_session(session), 9000, 5)
    assert (session.size, session.mark) == (9000, WriterRecord(OWN_TOKEN, b"hold-two"))
    assert session.time - 101 == pytest.approx(HOLD_SECONDS, abs=0.03)


async def test_grow_ignores_same_size_and_rejects_smaller() -> None:
    session = Session(WriterRecord(OWN_TOKEN))
    await grow(as_session(session), 4096, 5)
    assert session.n_resized == 3
    with pytest.raises(InvalidRequest, match="4,096"):
        await grow(as_session(session), 4095, 5)
    assert session.n_resized == 3


# --- holding writers


async def test_expired_hold_counts_as_abandoned() -> None:
    session = Session(WriterRecord(OWN_TOKEN, b"hold-one"))
    assert await group_snapshot._find_stale_hold(as_session(session), 5) == b"hold-one"
    assert session.time - 100 == pytest.approx(group_snapshot.HOLD_ACQUIRE_SECONDS, abs=0.06)
    for change in (
        WriterRecord(OWN_TOKEN),
        WriterRecord(OWN_TOKEN, b"hold-two"),
        WriterRecord(OTHER_TOKEN, b"hold-one"),
    ):
        session = Session(WriterRecord(OWN_TOKEN, b"hold-one"))
        session.later = [(101.0, lambda session=session, change=change: session.put(change))]  # type: ignore[misc]
        assert await group_snapshot._find_stale_hold(as_session(session), 5) == b""
        assert session.time < 101.1
    assert await group_snapshot._find_stale_hold(as_session(Session(WriterRecord(OWN_TOKEN))), 5) == b""


async def test_hold_waits_for_active_but_not_abandoned_hold() -> None:
    for left_behind, seconds in (({b""}, 0.5), ({b"", b"hold-one"}, 0.0)):
        session = Session(WriterRecord(OWN_TOKEN, b"hold-one"))
        session.later = [(100.5, lambda session=session: session.put(WriterRecord(OWN_TOKEN)))]  # type: ignore[misc]
        mark, held = await group_snapshot._hold(as_session(session), b"hold-two", left_behind, 102.0)
        assert (mark, held) == (WriterRecord(OWN_TOKEN), session.sequence)
        assert session.mark == WriterRecord(OWN_TOKEN, b"hold-two")
        assert session.time - 100 == pytest.approx(seconds, abs=0.06)


async def test_hold_timeout_raises_unavailable() -> None:
    session = Session(WriterRecord(OWN_TOKEN, b"hold-one"))
    with pytest.raises(group_snapshot.Unavailable, match="block device 'vm'"):
        await group_snapshot._hold(as_session(session), b"hold-two", {b""}, 100.3)
    assert session.time < 100.4
    assert session.mark == WriterRecord(OWN_TOKEN, b"hold-one")


async def test_release_detects_broken_hold() -> None:
    sessions = [Session(WriterRecord(OWN_TOKEN, b"hold-one")) for _ in range(3)]
    holds = [(as_session(fake), WriterRecord(OWN_TOKEN), fake.sequence) for fake in sessions]
    sessions[1].put(WriterRecord(OWN_TOKEN))  # the writer broke the hold
    assert not await group_snapshot._release(holds, 5)
    assert [fake.mark for fake in sessions] == [WriterRecord(OWN_TOKEN)] * 3
    again = [(as_session(fake), WriterRecord(OWN_TOKEN), fake.sequence) for fake in sessions]
    assert await group_snapshot._release(again, 5)
