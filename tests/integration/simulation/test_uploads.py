"""Streaming puts and multipart uploads on simulated clusters."""

from __future__ import annotations

import random
from collections.abc import Callable

import pytest
import trio

from blockstore.chunk.watermark import ChunkWatermark
from blockstore.codec.checksum import crc32c
from blockstore.codec.messages import ABSENT, ListKeys, Put, Restore, SnapshotList, VolumeInfo, Watch
from blockstore.errors import InvalidRequest, NotFound, PreconditionFailed, Unavailable
from blockstore.ids import KiB
from blockstore.models.bucket import encode_meta
from blockstore.objects import multipart as uploads_module
from blockstore.objects.multipart import MultipartUpload, MultipartUploads, UploadedPart
from blockstore.objects.streaming import put_pieces
from blockstore.volume.chunks.table import ChunkTable
from tests.support.simulation.scenario import VALUES, SimScenario, run

PIECE = 40 * KiB
SHORT_TIMEOUTS = {"SESSION_IDLE_SECONDS": 12.0, "KEEPALIVE_SECONDS": 2.0, "SESSION_SECONDS_MIN": 1.0}


class SourceDisconnected(Exception):
    pass


class ReusedBufferSource:
    """A data source that reuses one buffer for every piece."""

    def __init__(self, data: bytes, at_end: Callable[[], object] = lambda: None, pause: float = 0.0) -> None:
        self._data, self._at_end, self._pause = data, at_end, pause
        self._buffer = memoryview(bytearray(PIECE))
        self.n_asked = 0

    async def next(self) -> memoryview:
        self._buffer[:] = bytes(PIECE)
        await trio.sleep(self._pause if self.n_asked else 0)
        self.n_asked += 1
        piece, self._data = self._data[:PIECE], self._data[PIECE:]
        if not piece:
            self._at_end()
        self._buffer[: len(piece)] = piece
        return self._buffer[: len(piece)]


def hang_up() -> None:
    raise SourceDisconnected


def meta(crc: int) -> bytes:
    return encode_meta(with_crc(crc), 1.0)


def with_crc(crc: int) -> dict[str, str]:
    return {"crc": str(crc)}


def random_bytes(n_bytes: int) -> bytes:
    return random.Random(n_bytes).randbytes(n_bytes)


def uploads_of(case: SimScenario, name: str = "x") -> MultipartUploads:
    return MultipartUploads(case.store._session(name, "bucket"), trio.current_time)


async def upload_of(
    uploads: MultipartUploads, name: str, *values: bytes
) -> tuple[MultipartUpload, list[UploadedPart]]:
    upload = await uploads.begin(name, {"a": "b"})
    numbered = enumerate(values, 1)
    return upload, [
        await uploads.put_part(upload.id, n, ReusedBufferSource(value), with_crc) for n, value in numbered
    ]


async def fetch_stat(case: SimScenario, name: str, bucket: str = "x") -> int:
    return int((await case.store._session(bucket, "bucket").request(VolumeInfo(), 20.0)).facts[name])


async def hidden_keys(case: SimScenario, bucket: str = "x") -> list[bytes]:
    page = await case.store._session(bucket, "bucket").fetch_page(ListKeys(b"\0"), 20.0)
    return [entry.key for entry in page.entries]


async def restart_owner(case: SimScenario) -> None:
    item = case.cluster.node(await fetch_stat(case, "owner"))
    case.cluster.kill(item, power=True)
    case.cluster.start(item)


# --- Streaming puts


def test_streaming_put_commits_metadata_last_and_nothing_on_failure() -> None:
    async def script(case: SimScenario) -> None:
        session = case.store._session("x", "bucket")
        for size in (0, 1, 256, 257, PIECE, 3 * PIECE + 1):
            data, name = random_bytes(size), f"of {size}"
            with pytest.raises(SourceDisconnected):
                await put_pieces(session, name.encode(), ReusedBufferSource(data, hang_up), meta)
            with pytest.raises(PreconditionFailed):
                await put_pieces(
                    session, name.encode(), ReusedBufferSource(data), meta, conditions=[(b"1", ABSENT)]
                )
            entry = await put_pieces(session, name.encode(), ReusedBufferSource(data), meta, expected=ABSENT)
            info = await case.bucket.stat(name)
            assert (info.sequence, info.size, info.metadata) == (entry.sequence, size, with_crc(crc32c(data)))
            assert await case.bucket.get(name) == data

    run("replicated(1)", 1, script)


def test_interrupted_puts_are_reclaimed_while_the_session_lives(monkeypatch) -> None:
    """This also holds without watermarks."""
    monkeypatch.setattr(ChunkWatermark, "advance", lambda *_: None)

    async def script(case: SimScenario) -> None:
        session = case.store._session("x", "bucket")
        with pytest.raises(SourceDisconnected):
            await put_pieces(session, b"k", ReusedBufferSource(random_bytes(30 * PIECE), hang_up), meta)
        with trio.move_on_after(2.5):
            await put_pieces(session, b"k", ReusedBufferSource(random_bytes(60 * PIECE), pause=0.1), meta)
        taken = await fetch_stat(case, "stored_bytes")
        assert taken > 50 * PIECE
        for _ in range(20):
            await put_pieces(session, b"large", ReusedBufferSource(random_bytes(300)), meta)
            await put_pieces(session, b"small", ReusedBufferSource(b"1"), meta)
            await trio.sleep(1)
        assert await fetch_stat(case, "stored_bytes") < taken - 45 * PIECE
        assert await case.bucket.get("large") == random_bytes(300)

    run("replicated(1)", 1, script, SHORT_TIMEOUTS)


def test_sender_may_pause_beyond_the_session_idle_timeout() -> None:
    async def script(case: SimScenario) -> None:
        session = case.store._session("x", "bucket")
        await put_pieces(session, b"slow", ReusedBufferSource(random_bytes(PIECE), pause=20), meta)
        await trio.sleep(20)  # The owner seals the session's open chunks.
        await put_pieces(session, b"later", ReusedBufferSource(random_bytes(2 * PIECE)), meta)
        assert await case.bucket.read_many(["slow", "later"]) == [
            random_bytes(PIECE),
            random_bytes(2 * PIECE),
        ]

    run("replicated(1)", 1, script, SHORT_TIMEOUTS)


def test_rejected_data_is_resent_only_if_it_was_one_piece(monkeypatch: pytest.MonkeyPatch) -> None:
    may_refer, refusals = ChunkTable.can_reference, list[bool]()
    monkeypatch.setattr(
        ChunkTable, "can_reference", lambda *all: refusals.pop() if refusals else may_refer(*all)
    )

    async def script(case: SimScenario) -> None:
        session = case.store._session("x", "bucket")
        await put_pieces(
            session, b"one", ReusedBufferSource(random_bytes(PIECE), lambda: refusals.append(False)), meta
        )
        assert await case.bucket.get("one") == random_bytes(PIECE)
        with pytest.raises(Unavailable, match="resent"):
            await put_pieces(
                session,
                b"two",
                ReusedBufferSource(random_bytes(2 * PIECE), lambda: refusals.append(False)),
                meta,
            )
        assert not await case.bucket.exists("two")

    run("replicated(1)", 1, script)


# --- Multipart uploads


def test_incomplete_upload_is_invisible() -> None:
    async def script(case: SimScenario) -> None:
        bucket, session, uploads = case.bucket, case.store._session("x", "bucket"), uploads_of(case)
        await bucket.snapshot("before")
        since = (await session.request(Watch(0), 20.0)).sequence
        upload, parts = await upload_of(uploads, "new", random_bytes(PIECE), b"end")
        during = await bucket.snapshot("during")
        await bucket.put("0", b"changed")
        assert [key for key, _ in (await session.request(Watch(since), 20.0)).keys] == [b"0"]
        for op in (ListKeys(), ListKeys(after=b"\0"), ListKeys(start=b"\0p"), ListKeys(delimiter=b"/")):
            page = await session.fetch_page(op, 20.0)
            assert [entry.key.decode() for entry in page.entries] == sorted(VALUES)
        assert [change.name async for change in bucket.diff("before")] == ["0"]
        snapshots = (await session.request(SnapshotList(), 20.0)).snapshots
        assert {item.keys for item in snapshots} == {await fetch_stat(case, "keys")} == {len(VALUES)}
        with pytest.raises(InvalidRequest, match="restored"):
            await session.request(Restore(tuple(await hidden_keys(case)), during.sequence), 20.0)
        await bucket.rollback("before")
        assert await uploads.parts(upload.id) == parts
        await uploads.complete(upload, parts, with_crc)
        await bucket.rollback("during")
        assert await hidden_keys(case) == []
        assert await fetch_stat(case, "keys") == len(VALUES)

    run("replicated(1)", 1, script)


def test_upload_survives_failover_and_copies_only_the_small_part(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(uploads_module, "SLICE_PARTS", 2)
    values = [random_bytes(3 * PIECE), b"", random_bytes(2 * PIECE + 1), random_bytes(PIECE), b"the end"]
    content = b"".join(values)

    async def script(case: SimScenario) -> None:
        uploads = uploads_of(case)
        upload, parts = await upload_of(uploads, "new", *values)
        await restart_owner(case)
        assert (await uploads.list(), await uploads.parts(upload.id)) == ([upload], parts)
        entry = await uploads.complete(await uploads.find(upload.id), parts, with_crc, expected=ABSENT)
        assert (entry.size, entry.crc) == (len(content), crc32c(content))
        assert await hidden_keys(case) == []
        await restart_owner(case)
        session = case.store._session("x", "bucket")
        before = (await session.look_up_locations([b"new"], 0, 20.0))[0].entry.extents
        with trio.fail_after(120):
            while (now := (await session.look_up_locations([b"new"], 0, 20.0))[0].entry.extents) == before:
                await case.bucket.put("more", bytes(200))
                await trio.sleep(1)
        assert now[:-1] == before[:-1]
        case.cluster.kill(case.cluster.node(await fetch_stat(case, "owner")), power=True)
        assert await case.bucket.get("new") == content
        assert (await case.bucket.stat("new")).metadata == with_crc(crc32c(content))
        assert await fetch_stat(case, "live_bytes") - len(content) - sum(map(len, VALUES.values())) in (
            0,
            200,
        )

    more = {"CHECKPOINT_JOURNAL_RECORDS": 10, "CHECKPOINT_JOURNAL_CHUNKS": 1, "RETIRED_JOURNAL_BYTES_MIN": 1}
    run("ec(4,2)", 6, script, more)


def test_failed_completion_is_retryable_and_closed_upload_is_gone() -> None:
    async def script(case: SimScenario) -> None:
        uploads = uploads_of(case)
        upload, (first,) = await upload_of(uploads, "1", b"first")
        with pytest.raises(PreconditionFailed):
            await uploads.complete(upload, [first], with_crc, expected=ABSENT)
        second = await uploads.put_part(upload.id, 1, ReusedBufferSource(b"other"), with_crc)
        for parts in ([first], [], [second, second]):
            with pytest.raises(InvalidRequest):
                await uploads.complete(upload, parts, with_crc)
        for number in (0, 10_001):
            with pytest.raises(InvalidRequest):
                await uploads.put_part(upload.id, number, ReusedBufferSource(b""), with_crc)
        await uploads.complete(upload, [second], with_crc)
        assert await case.bucket.get("1") == b"other"

        aborted, _ = await upload_of(uploads, "2", random_bytes(PIECE))
        async with trio.open_nursery() as nursery:
            late = ReusedBufferSource(random_bytes(PIECE), lambda: None, pause=5)

            async def abort() -> None:
                await trio.sleep(2)
                await uploads_of(case).abort(aborted.id)

            nursery.start_soon(abort)
            with pytest.raises(NotFound, match="upload"):
                await uploads.put_part(aborted.id, 2, late, with_crc)
        assert await hidden_keys(case) == []

        living = await uploads.begin("3", {})
        unread = ReusedBufferSource(b"1")
        for gone in (upload.id, aborted.id, living.id + "0", living.id + "\n", "", "\udc80", "f" * 99):
            for call in (
                uploads.find, uploads.parts, uploads.abort,
                lambda item: uploads.put_part(item, 1, unread, with_crc),
                lambda item: uploads.complete(MultipartUpload(item, "1", {}, 0.0), [second], with_crc),
            ):  # fmt: skip
                with pytest.raises(NotFound) as raised:
                    await call(gone)
                assert raised.value.kind == "upload"
        assert (unread.n_asked, await uploads.list()) == (0, [living])

    run("replicated(1)", 1, script)


def test_clear_removes_only_expired_inherited_and_orphaned_uploads() -> None:
    async def script(case: SimScenario) -> None:
        uploads, session = uploads_of(case), case.store._session("x", "bucket")
        await upload_of(uploads, "old", b"1", random_bytes(PIECE))
        await trio.sleep(10)
        young, parts = await upload_of(uploads, "young", b"2")
        await session.request(Put(b"\0p" + b"0" * 32 + b"/n00001", b"", 0, 0), 20.0)
        await case.bucket.snapshot("s")
        await case.bucket.clone("s", "y")
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(uploads_of(case).clear, 8.0)
        assert (await uploads.list(), await uploads.parts(young.id)) == ([young], parts)
        assert (len(await hidden_keys(case)), await uploads.clear(8.0)) == (2, 0)

        of_clone = uploads_of(case, "y")
        assert (await of_clone.list(), await fetch_stat(case, "keys", "y")) == ([], len(VALUES))
        with pytest.raises(NotFound):
            await of_clone.find(young.id)
        assert await of_clone.clear(1e9) == 3
        assert (await hidden_keys(case, "y"), await fetch_stat(case, "keys", "y")) == ([], len(VALUES))

    run("replicated(1)", 1, script)
