"""Files that upload their contents as hidden parts while they are written."""

from __future__ import annotations

import asyncio
import io
import random
import subprocess
import sys
import tempfile
import time
import zipfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import fsspec
import pytest
import trio

import blockstore
import blockstore.asyncio
from blockstore import aio
from blockstore.codec.messages import HIDDEN, ListKeys
from blockstore.errors import AlreadyExists, InvalidRequest, Unavailable
from blockstore.objects import part_writer, write_buffer
from blockstore.objects.file_uploads import FileUploads
from blockstore.objects.multipart import MultipartUploads
from tests.support.waiting import LIMIT_SECONDS

PART = 1_000
DATA = random.Random(1).randbytes(5 * PART + 7)


@pytest.fixture(autouse=True)
def small_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(part_writer, "PART_BYTES", PART)
    monkeypatch.setattr(write_buffer, "MEMORY_BYTES", PART)


@pytest.fixture
def no_local_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(_: object) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(tempfile.SpooledTemporaryFile, "rollover", refuse)


@pytest.fixture
def blocking(tmp_path: Path) -> Iterator[blockstore.Bucket]:
    with blockstore.open(tmp_path / "store") as store:
        yield store.create_bucket("b")


async def count_hidden(bucket: aio.Bucket) -> int:
    return len((await bucket._session.fetch_page(ListKeys(HIDDEN), LIMIT_SECONDS)).entries)


@pytest.mark.usefixtures("no_local_disk")
def test_streamed_object_equals_a_put(blocking: blockstore.Bucket) -> None:
    async def list_and_clear_like_s3(bucket: aio.Bucket) -> object:
        uploads = MultipartUploads(bucket._session, time.time)
        return await uploads.list(), await uploads.clear(0)

    with blocking.open("a", "xb") as file:
        assert file.write(DATA[:10]) + file.write(DATA[10:]) == file.tell() == len(DATA)
        file.set_metadata({"k": "v"})
        assert blocking._run(count_hidden) == 5
        assert not list(blocking.list())
        assert blocking._run(list_and_clear_like_s3) == ([], 0)
    info, expected = blocking.stat("a"), blocking.put("b", DATA, metadata={"k": "v"})
    assert (file.info, info.metadata, info.etag[-8:]) == (info, expected.metadata, expected.etag[-8:])
    assert blocking.get("a") == DATA
    assert not blocking._run(count_hidden)


@pytest.mark.usefixtures("no_local_disk")
def test_zipfile_patches_uploaded_headers(blocking: blockstore.Bucket) -> None:
    with blocking.open("a.zip", "wb") as file, zipfile.ZipFile(file, "w") as archive:
        for index in range(12):
            archive.writestr(str(index), DATA[index * 400 :])
    with zipfile.ZipFile(io.BytesIO(blocking.get("a.zip"))) as archive:
        assert all(archive.read(str(index)) == DATA[index * 400 :] for index in range(12))


def test_seeks_and_truncation_match_a_local_file(blocking: blockstore.Bucket, tmp_path: Path) -> None:
    for seed in range(12):
        rng, path = random.Random(seed), tmp_path / "file"
        with blocking.open("a", "wb") as file, path.open("wb") as expected:
            size = file.write(DATA)
            expected.write(DATA)
            for _ in range(25):
                offset = rng.choice([size, size // PART * PART, rng.randrange(size + 1 + seed % 2 * PART)])
                data = rng.randbytes(rng.choice([0, 1, PART, PART + 1]))
                assert file.seek(offset) == expected.seek(offset)
                if seed % 3 == 0 and rng.random() < 0.2:
                    assert file.truncate() == expected.truncate()
                assert (file.write(data), file.tell()) == (expected.write(data), expected.tell())
                size = expected.seek(0, io.SEEK_END)
                assert file.seek(0, io.SEEK_END) == size
        assert blocking.get("a") == path.read_bytes(), seed
        assert not blocking._run(count_hidden)


def test_random_writes_move_to_a_local_file(blocking: blockstore.Bucket) -> None:
    with blocking.open("a", "wb") as file:
        file.write(DATA)
        for offset in list(range(0, len(DATA), PART)) * 4:
            file.seek(offset)
            file.write(DATA[offset : offset + 1])
        assert not blocking._run(count_hidden)
    assert blocking.get("a") == DATA


@pytest.mark.parametrize(
    ("mode", "error", "reported"),
    [
        ("wb", Unavailable("no answer"), Unavailable),
        ("w", Unavailable("no answer"), Unavailable),
        ("wb", KeyboardInterrupt(), InvalidRequest),
    ],
)
def test_close_fails_after_a_swallowed_write_error(
    blocking: blockstore.Bucket, monkeypatch: pytest.MonkeyPatch, mode: Any, error: Any, reported: Any
) -> None:
    async def fail(*_: object) -> None:
        raise error

    former, data = blocking.put("a", b"former"), DATA * 2 if "b" in mode else DATA.hex()
    file = blocking.open("a", mode)
    file.write(data)
    with monkeypatch.context() as patched:
        patched.setattr(FileUploads, "store_part", fail)
        with pytest.raises(type(error)):
            file.write(data)
    with suppress(reported):
        file.write(data)
    with pytest.raises(reported):
        file.close()
    assert file.closed
    assert blocking.stat("a") == former
    assert not blocking._run(count_hidden)


def test_exclusive_mode_loses_to_a_concurrent_put(blocking: blockstore.Bucket) -> None:
    file = blocking.open("a", "xb")
    file.write(DATA)
    blocking.put("a", b"theirs")
    with pytest.raises(AlreadyExists):
        file.close()
    assert blocking.get("a") == b"theirs"
    assert not blocking._run(count_hidden)


@pytest.mark.usefixtures("no_local_disk")
def test_canceled_trio_task_frees_its_parts(tmp_path: Path) -> None:
    async def main() -> None:
        async with aio.open(tmp_path / "store") as store:
            bucket = await store.create_bucket("b")
            with trio.CancelScope() as scope:
                async with await bucket.open("a", "wb") as file:
                    await file.write(DATA)
                    scope.cancel()
            assert not await bucket.exists("a")
            assert not await count_hidden(bucket)
            async with await bucket.open("a", "wb") as file:
                await file.write(DATA)
            assert await bucket.get("a") == DATA

    trio.run(main)


@pytest.mark.usefixtures("no_local_disk")
def test_canceled_asyncio_task_frees_its_parts(tmp_path: Path) -> None:
    async def main() -> None:
        async with blockstore.asyncio.open(tmp_path / "store") as store:
            bucket = await store.create_bucket("b")
            with pytest.raises(TimeoutError):  # noqa: PT012 - the block is what gets canceled
                async with asyncio.timeout(None) as limit, await bucket.open("a", "wb") as file:
                    await file.write(DATA)
                    limit.reschedule(0)
                    await asyncio.Event().wait()
            assert not await bucket.exists("a")
            assert not await count_hidden(bucket)
            async with await bucket.open("a", "wb") as file:
                await file.write(DATA)
            assert await bucket.get("a") == DATA

    asyncio.run(main())


@pytest.fixture
def fs(blocking: blockstore.Bucket, tmp_path: Path) -> Any:
    return fsspec.filesystem("blockstore", store=str(tmp_path / "store"), skip_instance_cache=True)


@pytest.mark.usefixtures("no_local_disk")
def test_fsspec_files_stream_until_they_are_committed(blocking: blockstore.Bucket, fs: Any) -> None:
    with fs.open("b/d/plain", "wb", metadata={"k": "v"}) as file:
        file.write(DATA)
    assert blocking.stat("d/plain").metadata == {"k": "v"}
    with fs.transaction:
        fs.pipe({"b/large": DATA, "b/replaced": DATA})
        fs.pipe("b/replaced", b"small")
        assert not blocking.exists("large")
    with suppress(KeyError), fs.transaction:
        fs.pipe("b/aborted", DATA)
        raise KeyError
    with fs.open("b/deferred", "wb", autocommit=False) as file:
        file.write(DATA)
    assert not blocking.exists("deferred")
    file.commit()
    stored = {info.name: blocking.get(info.name) for info in blocking.list()}
    assert stored == {"d/plain": DATA, "large": DATA, "replaced": b"small", "deferred": DATA}
    assert not blocking._run(count_hidden)


def test_deferred_file_cannot_be_committed_after_a_failed_write(
    blocking: blockstore.Bucket, fs: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(*_: object) -> None:
        raise Unavailable("no answer")

    for finish in ("close", "commit"):
        file = fs.open("b/a", "wb", autocommit=False)
        with monkeypatch.context() as patched, suppress(Unavailable):
            patched.setattr(FileUploads, "store_part", fail)
            file.write(DATA)
        with pytest.raises(Unavailable):
            getattr(file, finish)()
        with pytest.raises(ValueError, match="closed"):
            file.commit()
    assert not blocking.exists("a")
    assert not blocking._run(count_hidden)


FORKING_PROGRAM = """
import blockstore, os, sys
from blockstore.objects import part_writer
from blockstore.objects import write_buffer
part_writer.PART_BYTES = write_buffer.MEMORY_BYTES = 1000
with blockstore.open(sys.argv[1]) as store:
    bucket = store.create_bucket("b")
    with bucket.open("a", "wb") as file:
        file.write(b"p" * 5000)
        if not (child := os.fork()):
            try:
                file.close()
            except blockstore.errors.InvalidRequest:
                os._exit(0)
            os._exit(1)
        assert os.waitpid(child, 0)[1] == 0
        assert not bucket.exists("a")
        file.write(b"q" * 5000)
    assert bucket.get("a") == b"p" * 5000 + b"q" * 5000
"""


def test_forked_child_cannot_end_the_upload(tmp_path: Path) -> None:
    subprocess.run([sys.executable, "-c", FORKING_PROGRAM, tmp_path / "store"], check=True)
