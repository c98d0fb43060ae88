"""A close during an exception stores nothing and raises, unless the exception is older than the file."""

from __future__ import annotations

import asyncio
import io
from contextlib import aclosing, closing, suppress

import fsspec
import pytest
import trio

import blockstore
import blockstore.asyncio
from blockstore import aio
from blockstore.errors import InvalidRequest
from tests.support.fsspec.fixtures import folder, fs, location, store, volume

__all__ = ["folder", "fs", "location", "store", "volume"]


@pytest.fixture
def path(fs, folder):
    fs.pipe(f"{folder}/k", b"old")
    return f"{folder}/k"


def write_and_raise(opening, error):
    with opening as file:
        file.write("part")
        raise error


@pytest.mark.parametrize("compression", [None, "gzip"])
@pytest.mark.parametrize("opener", ["fsspec.open", "closing", "TextIOWrapper"])
def test_a_failed_write_keeps_the_object(fs, location, path, opener, compression):
    opening = {
        "fsspec.open": lambda: fsspec.open(f"blockstore://{path}", "wt", compression, store=location),
        "closing": lambda: closing(fs.open(path, "w", compression=compression)),
        "TextIOWrapper": lambda: io.TextIOWrapper(fs.open(path, "wb", compression=compression)),
    }[opener]
    error = KeyError()
    with pytest.raises(KeyError) as raised:
        write_and_raise(opening(), error)
    assert raised.value is error
    assert path in error.__notes__[0]
    assert fs.cat(path) == b"old"


@pytest.mark.parametrize("mode", ["wb", "ab", "r+b"])
def test_a_failed_write_keeps_the_object_of_the_blocking_api(store, mode):
    bucket = store.create_bucket("blocking", exist_ok=True)
    bucket.put("k", b"old")
    with pytest.raises(KeyError):
        write_and_raise(io.TextIOWrapper(bucket.open("k", mode)), KeyError())
    assert bucket.get("k") == b"old"


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (KeyError(), KeyError),
        (SystemExit(1), SystemExit),
        (SystemExit(0), InvalidRequest),
        (SystemExit(), InvalidRequest),
        (GeneratorExit(), InvalidRequest),
        (StopIteration(), InvalidRequest),
    ],
)
def test_a_handler_cannot_discard_a_file_silently(fs, path, error, expected):
    file = fs.open(path, "wb")
    file.write(b"part")
    try:
        raise error
    except BaseException:
        with pytest.raises(expected):
            file.close()
    assert file.closed
    assert fs.cat(path) == b"old"


@pytest.mark.parametrize("compression", [None, "gzip"])
@pytest.mark.parametrize(("mode", "data"), [("w", "part"), ("wb", b"part")])
def test_partial_output_is_stored_on_request(fs, path, mode, data, compression):
    file = fs.open(path, mode, compression=compression)
    file.write(data)
    try:
        raise KeyError
    except KeyError:
        file.close(partial=True)
    with fs.open(path, compression=compression) as stored:
        assert stored.read() == b"part"


def test_a_complete_write_in_a_handler_is_stored(fs, path):
    try:
        raise KeyError
    except KeyError as outer:
        try:
            raise ValueError
        except ValueError:
            file = io.TextIOWrapper(fs.open(path, "wb"))
        with file:
            file.write("report")
        with pytest.raises(KeyError):  # Raised again, the old exception interrupts the new file.
            write_and_raise(io.TextIOWrapper(fs.open(path, "wb")), outer)
    assert fs.cat(path) == b"report"


def test_the_own_block_of_an_older_file_stores_it_in_a_handler(fs, path):
    file = fs.open(path, "wb")
    try:
        raise KeyError
    except KeyError:
        with file:
            file.write(b"report")
    assert fs.cat(path) == b"report"


def test_a_transaction_does_not_commit_a_failed_write(fs, path):
    with fs.transaction, suppress(KeyError):
        write_and_raise(io.TextIOWrapper(fs.open(path, "wb")), KeyError())
    assert fs.cat(path) == b"old"


def test_a_file_that_is_modified_in_place_keeps_its_writes(fs, store):
    store.create_file_tree("in-place").write("/k", b"old ")
    with pytest.raises(KeyError) as raised:
        write_and_raise(io.TextIOWrapper(fs.open("in-place/k", "ab")), KeyError())
    assert not hasattr(raised.value, "__notes__")
    assert fs.cat("in-place/k") == b"old part"


@pytest.mark.parametrize("loop", ["trio", "asyncio"])
def test_a_failed_async_write_keeps_the_object(tmp_path, loop):
    async def write_and_fail(bucket):
        async with aclosing(await bucket.open("k", "w")) as file:
            await file.write("part")
            raise KeyError

    async def main():
        async with (aio if loop == "trio" else blockstore.asyncio).open(tmp_path / "store") as opened:
            bucket = await opened.create_bucket("b")
            await bucket.put("k", b"old")
            older = await bucket.open("partial", "w")
            await older.write("part")
            try:
                await write_and_fail(bucket)
            except KeyError as error:
                assert "'k'" in error.__notes__[0]  # noqa: PT017 - the handler is the subject
                await older.aclose(partial=True)
                async with aclosing(await bucket.open("report", "wb")) as file:
                    await file.write(b"report")
            assert await bucket.read_many(["k", "partial", "report"]) == [b"old", b"part", b"report"]

    trio.run(main) if loop == "trio" else asyncio.run(main())
