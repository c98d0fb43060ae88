"""Objects opened with the modes of the built-in `open`, through both APIs, embedded and on a cluster.

A local file defines the expected behavior.
"""

from __future__ import annotations

import csv
import io
import random
import tempfile
import zipfile
from pathlib import Path
from typing import Any

import pytest

import blockstore
from blockstore import aio
from blockstore.errors import AlreadyExists, InvalidRequest, NotFound, PreconditionFailed
from blockstore.ids import MiB
from blockstore.objects import write_buffer
from tests.api.named_errors import raises_for

LINES = "one\r\ntwo\nthree äöü 日本\rfour"


async def test_text_is_written_and_read_by_lines(bucket: aio.Bucket) -> None:
    async with await bucket.open("notes.txt", "w") as file:
        assert await file.write("text\n") == 5
        await file.writelines(["ä\n", "日本"])
        assert not await bucket.exists("notes.txt")
    assert await bucket.get("notes.txt") == "text\nä\n日本".encode()
    async with await bucket.open("notes.txt", "r") as file:
        assert await file.readline() == "text\n"
        assert [line async for line in file] == ["ä\n", "日本"]
    async with await bucket.open("notes.txt", "rt") as file:
        assert (await file.read(6), await file.read()) == ("text\nä", "\n日本")


@pytest.mark.parametrize("newline", [None, "", "\n", "\r\n"])
@pytest.mark.parametrize("encoding", [None, "utf-16"])
async def test_encoding_and_newlines_match_local_file(
    bucket: aio.Bucket, tmp_path: Path, encoding: str | None, newline: str | None
) -> None:
    path = tmp_path / "file"
    with path.open("w", encoding=encoding or "utf-8", newline=newline) as expected:
        expected.write(LINES)
    async with await bucket.open("a", "w", encoding=encoding, newline=newline) as file:
        await file.write(LINES)
    assert await bucket.get("a") == path.read_bytes()
    with path.open(encoding=encoding or "utf-8", newline=newline) as expected:
        async with await bucket.open("a", "r", encoding=encoding, newline=newline) as file:
            assert [line async for line in file] == list(expected)


async def test_nothing_is_written_when_the_block_fails(bucket: aio.Bucket) -> None:
    await bucket.put("a", b"former")

    async def fail(mode: Any) -> None:
        async with await bucket.open("a", mode) as file:
            await file.write("text" if mode == "w" else b"bytes")
            raise KeyError("mine")

    for mode in ("w", "wb", "r+b", "ab"):
        with pytest.raises(KeyError, match="mine"):
            await fail(mode)
        assert await bucket.get("a") == b"former"


async def test_exclusive_mode_fails_if_object_exists(bucket: aio.Bucket) -> None:
    async with await bucket.open("a", "x") as file:
        await file.write("mine")
    with raises_for(AlreadyExists, "object", "a"):
        await bucket.open("a", "xb")
    file = await bucket.open("b", "xb")
    await file.write(b"mine")
    await bucket.put("b", b"theirs")
    with raises_for(AlreadyExists, "object", "b"):
        await file.aclose()
    assert await bucket.read_many(["a", "b"]) == [b"mine", b"theirs"]


async def test_append_and_update_modes_match_local_file(bucket: aio.Bucket, tmp_path: Path) -> None:
    await bucket.put("a", b"0123456789", metadata={"k": "v"})
    path = tmp_path / "file"
    path.write_bytes(b"0123456789")
    for mode in ("ab", "r+b", "a+b", "w+b"):
        async with await bucket.open("a", mode) as file:
            with path.open(mode) as expected:
                assert await file.tell() == expected.tell()
                await file.seek(3)
                expected.seek(3)
                assert await file.write(b"abc") == expected.write(b"abc")
                expected.flush()
                assert await file.tell() == expected.tell()
                if "+" in mode:
                    await file.seek(-4, io.SEEK_END)
                    expected.seek(-4, io.SEEK_END)
                    assert await file.read() == expected.read()
                await file.truncate(5)
                expected.truncate(5)
        assert await bucket.get("a") == path.read_bytes(), mode
        assert (await bucket.stat("a")).metadata == ({} if mode == "w+b" else {"k": "v"})
    async with await bucket.open("new", "a") as file:
        await file.write("first")
    assert await bucket.get("new") == b"first"
    with raises_for(NotFound, "object", "never"):
        await bucket.open("never", "r+")


async def test_reading_in_update_mode_keeps_version(bucket: aio.Bucket) -> None:
    original = await bucket.put("a", b"text")
    async with await bucket.open("a", "r+") as file:
        assert await file.read() == "text"
    assert await bucket.stat("a") == original


async def test_concurrent_write_is_not_overwritten_on_close(bucket: aio.Bucket) -> None:
    for mode, concurrent_value in (("ab", b"1"), ("r+b", b"2")):
        file = await bucket.open("a", mode)
        await file.write(b"mine")
        await bucket.put("a", concurrent_value)
        with pytest.raises(PreconditionFailed):
            await file.aclose()
        assert await bucket.get("a") == concurrent_value


async def test_large_object_is_written_incrementally(bucket: aio.Bucket) -> None:
    data = random.Random(1).randbytes(write_buffer.MEMORY_BYTES + 3 * MiB)
    async with await bucket.open("large", "wb") as file:
        for start in range(0, len(data), 5 * MiB):
            await file.write(data[start : start + 5 * MiB])
    assert await bucket.get("large") == data
    async with await bucket.open("large", "ab") as file:
        await file.write(b"more")
    assert await bucket.get("large") == data + b"more"


async def test_invalid_modes_are_rejected(bucket: aio.Bucket) -> None:
    await bucket.put("a", b"text")
    snapshot = await bucket.snapshot("s")
    wrong: Any
    for wrong in ("", "rw", "b", "rbt", "rr", "z", "U", "+", 5):
        with pytest.raises(InvalidRequest, match="mode"):
            await bucket.open("a", wrong)
    for wrong in ({"encoding": "none-such"}, {"newline": "x"}, {"errors": "x", "encoding": 5}):
        with pytest.raises(InvalidRequest):
            await bucket.open("a", "r", **wrong)
    with pytest.raises(InvalidRequest, match="encoding"):
        await bucket.open("a", "rb", encoding="utf-8")  # type: ignore[call-overload]
    wrong = "w"
    with pytest.raises(InvalidRequest, match="read-only"):
        await snapshot.open("a", wrong)
    async with await snapshot.open("a", "r") as file:
        assert await file.read() == "text"
    with pytest.raises(InvalidRequest, match="name"):
        await bucket.open("", "w")


# Compatibility with the standard library


@pytest.fixture
def blocking(tmp_path: Path) -> Any:
    with blockstore.open(tmp_path / "store") as store:
        yield store.create_bucket("b")


def test_csv_and_zipfile_accept_open_objects(blocking: blockstore.Bucket) -> None:
    with blocking.open("table.csv", "w", newline="") as text:
        csv.writer(text).writerows([["a", "b"], ["1", "two\nlines"]])
    with blocking.open("table.csv", "r", newline="") as text:
        assert list(csv.reader(text)) == [["a", "b"], ["1", "two\nlines"]]
    with blocking.open("a.zip", "wb") as file, zipfile.ZipFile(file, "w") as archive:
        archive.writestr("x", b"1")
    with blocking.open("a.zip") as file, zipfile.ZipFile(file) as archive:
        assert archive.read("x") == b"1"


async def test_open_returns_public_file_classes(blocking: blockstore.Bucket, tmp_path: Path) -> None:
    with blocking.open("x", "wb") as file:
        assert isinstance(file, blockstore.ObjectWriter)
    with blocking.open("x") as file:
        assert isinstance(file, blockstore.ObjectReader)
    async with aio.open(tmp_path / "of-tasks") as store:
        bucket = await store.create_bucket("b")
        await bucket.put("x", b"1")
        async with await bucket.open("x") as read:
            assert isinstance(read, aio.ObjectReader)


def test_full_temporary_disk_does_not_create_object(
    blocking: blockstore.Bucket, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise OSError(28, "No space left on device")

    def write(file: Any, data: Any) -> None:
        try:
            file.write(data)
            file.flush()  # Text files have their own buffer.
        finally:
            file.close()

    modes: Any = {"w": "text", "wb": b"bytes"}
    for mode, data in modes.items():
        file = blocking.open("a", mode)
        file.write(data)
        with monkeypatch.context() as patched:
            patched.setattr(tempfile.SpooledTemporaryFile, "write", refuse)
            with pytest.raises(OSError, match="No space"):
                write(file, data)
        assert not blocking.exists("a")
