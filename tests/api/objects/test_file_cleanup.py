"""Neither a wrapper's cleanup nor a forked child replaces an object with partial data."""

from __future__ import annotations

import io
import subprocess
import sys
from contextlib import aclosing, closing, suppress

import fsspec
import pytest
import trio

import blockstore
from blockstore import aio


@pytest.fixture(scope="module")
def fs(tmp_path_factory):
    path = tmp_path_factory.mktemp("cleanup") / "store"
    with blockstore.open(path) as store:
        store.create_bucket("b")
        store.create_file_tree("t")
    return fsspec.filesystem("blockstore", store=str(path))


@pytest.mark.parametrize("compression", [None, "gzip"])
@pytest.mark.parametrize(("mode", "wrap"), [("wb", io.TextIOWrapper), ("w", closing)])
@pytest.mark.parametrize("path", ["b/k", "t/k"])
def test_close_during_an_exception_waits_for_the_block(fs, path, mode, wrap, compression):
    fs.pipe(path, b"old")
    with suppress(KeyError), fs.open(path, mode, compression=compression) as file, wrap(file) as text:
        text.write("partial")
        raise KeyError
    assert fs.cat(path) == b"old"
    with fs.open(path, mode, compression=compression) as file:
        with suppress(KeyError), wrap(file) as text:
            text.write("handled")
            raise KeyError
        assert file.closed
    with fs.open(path, compression=compression) as file:
        assert file.read() == b"handled"


def test_ordinary_close_stores_immediately_even_in_a_handler(fs):
    try:
        raise KeyError
    except KeyError:
        with fs.open("b/report", "wb") as file:
            file.write(b"new")
            file.close()
            assert fs.cat("b/report") == b"new"


def test_async_close_during_an_exception_waits_for_the_block(tmp_path):
    async def main():
        async with aio.open(tmp_path / "store") as store:
            bucket = await store.create_bucket("b")
            with suppress(KeyError):
                async with await bucket.open("k", "wb") as file, aclosing(file):
                    await file.write(b"partial")
                    raise KeyError
            assert not await bucket.exists("k")
            async with await bucket.open("k", "w") as file:
                with suppress(KeyError):
                    async with aclosing(file):
                        await file.write("handled")
                        raise KeyError
            assert await bucket.get("k") == b"handled"

    trio.run(main)


FORKING_PROGRAM = """
import blockstore, os, sys
from blockstore.objects import write_buffer
write_buffer.MEMORY_BYTES = 1000

def fork(work):
    # Return a function that lets the child work and reports whether it succeeded.
    waiting, go = os.pipe()
    if not (child := os.fork()):
        os.close(go)
        os.read(waiting, 1)
        try:
            work()
        except blockstore.errors.InvalidRequest:
            os._exit(7)
        os._exit(0)
    return lambda: os.write(go, b"1") and {0: True, 7: False}[os.waitpid(child, 0)[1] >> 8]

with blockstore.open(sys.argv[1]) as store:
    bucket = store.create_bucket("b")
    with bucket.open("stale", "wb") as file:
        file.write(b"head")
        finish = fork(file.close)
        file.write(b"tail")
    assert not finish()
    assert bucket.get("stale") == b"headtail"

    file = bucket.open("handed over", "wb")
    finish = fork(lambda: (file.write(b"child"), file.close()))
    file.discard()
    assert finish()
    assert bucket.get("handed over") == b"child"

    for mode in ("w+b", "ab"):
        with bucket.open(mode, mode) as file:
            file.write(b"p" * 5000)
            file.write(b"head")
            assert fork(file.discard)()
            assert not fork(lambda: file.write(b"c" * 99999))()
            assert not fork(file.close)()
            file.write(b"tail")
        assert bucket.get(mode) == b"p" * 5000 + b"headtail"
"""


def test_forked_child_cannot_damage_the_file_of_its_parent(tmp_path):
    subprocess.run([sys.executable, "-c", FORKING_PROGRAM, tmp_path / "store"], check=True)
