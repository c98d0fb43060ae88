"""A missing or superfluous `await` gets a message that shows the right form."""

import asyncio
import inspect
from contextlib import closing
from unittest.mock import create_autospec

import pytest
import trio

import blockstore.asyncio
from blockstore import aio
from tests.support.waiting import LIMIT_SECONDS


@pytest.fixture(params=["trio", "asyncio"])
def run(request, tmp_path):
    """A function that runs a script with the API module, an open store and a bucket."""

    async def main(module, script):
        async with module.open(tmp_path / "store") as store:
            bucket = await store.create_bucket("b")
            await bucket.put("x", b"1")
            await script(module, store, bucket)

    if request.param == "trio":
        return lambda script: trio.run(main, aio, script)
    return lambda script: asyncio.run(main(blockstore.asyncio, script))


def test_superfluous_await_and_missing_async(run, tmp_path):
    async def script(module, store, bucket):
        for unopened in (module.open(tmp_path / "other"), module.connect("tcp://127.0.0.1:1")):
            with pytest.raises(TypeError, match="async with open"):
                await unopened
            with pytest.raises(TypeError, match="async with open"), unopened:
                pass
        with pytest.raises(TypeError, match="async for entry in"):
            await bucket.list()
        with pytest.raises(TypeError, match="async for entry in"):
            list(bucket.list())
        with pytest.raises(TypeError, match=r"async with bucket\.batch"):
            await bucket.batch()
        with pytest.raises(TypeError, match=r"async with bucket\.batch"), bucket.batch():
            pass
        for mode in ("rb", "r"):
            with pytest.raises(TypeError, match="async with await"), await bucket.open("x", mode):
                pass
        assert await store is store

    run(script)


def test_missing_await(run):
    async def script(module, store, bucket):
        for method in (store.bucket, store.create_bucket, store.file_tree, bucket.snapshot, bucket.at):
            with (
                closing(method("b")) as handle,
                pytest.raises(AttributeError, match=rf"= await \w+\.{method.__name__}\("),
            ):
                handle.exists("x")
        for volume in (bucket, await bucket.snapshot("s")):
            with pytest.raises(TypeError, match="async with await"):
                async with volume.open("x"):
                    pass
            with pytest.raises(TypeError, match="async with await"), volume.open("x"):
                pass
            with pytest.raises(TypeError, match="async with await"):
                [line async for line in volume.open("x")]

    run(script)


def test_methods_with_hints_are_still_coroutine_functions(run):
    async def script(module, store, bucket):
        assert inspect.iscoroutinefunction(store.bucket)
        assert inspect.iscoroutinefunction(aio.Store.bucket)
        assert list(inspect.signature(store.bucket).parameters) == ["name", "timeout"]
        await create_autospec(aio.Store, instance=True).bucket("b")
        call = store.bucket("b")
        assert inspect.iscoroutine(call)
        assert (await call).name == "b"
        if module is aio:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(store.create_bucket, "new")
        else:
            await asyncio.gather(
                store.create_bucket("new"), asyncio.wait_for(store.bucket("b"), LIMIT_SECONDS)
            )
            task = asyncio.create_task(store.bucket("b"))
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
        assert (await store.bucket("new")).name == "new"

    run(script)
