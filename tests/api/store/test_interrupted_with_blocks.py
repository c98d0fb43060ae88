"""A `with` block commits nothing after an error, Ctrl-C, `sys.exit` or cancellation."""

from functools import partial

import pytest
import trio

import blockstore
from blockstore import aio

ENDINGS = [KeyError, KeyboardInterrupt, SystemExit, GeneratorExit]


def fill(kind, bucket, ending):
    """Modify objects in a `with` block that raises `ending`."""
    if kind == "batch":
        with bucket.batch() as batch:
            batch.put("a", b"new")
            batch.delete("b")
            raise ending
    with bucket.open("a", kind) as file:
        file.write("new" if kind in ("w", "a") else b"new")
        raise ending


@pytest.fixture(scope="module")
def bucket(tmp_path_factory):
    with blockstore.open(tmp_path_factory.mktemp("store")) as store:
        bucket = store.create_bucket("b")
        bucket.put("a", b"old")
        bucket.put("b", b"old")
        yield bucket


@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize("kind", ["batch", "w", "wb", "a", "r+b"])
def test_interrupted_block_changes_nothing(bucket, kind, ending):
    with pytest.raises(ending):
        fill(kind, bucket, ending)
    assert bucket.read_many(["a", "b"]) == [b"old", b"old"]


async def fill_async(kind, bucket, leave):
    if kind == "batch":
        async with bucket.batch() as batch:
            batch.put("a", b"new")
            batch.delete("b")
            await leave()
    else:
        async with await bucket.open("a", kind) as file:
            await file.write("new" if kind in ("w", "a") else b"new")
            await leave()


async def test_interrupted_async_block_changes_nothing(tmp_path):
    async def exit_program():
        raise SystemExit

    async def cancel(scope):
        scope.cancel()
        await trio.sleep_forever()

    async with aio.open(tmp_path) as store:
        bucket = await store.create_bucket("b")
        await bucket.put("a", b"old")
        await bucket.put("b", b"old")
        for kind in ("batch", "w", "wb", "a", "r+b"):
            with pytest.raises(SystemExit):
                await fill_async(kind, bucket, exit_program)
            with trio.CancelScope() as scope:
                await fill_async(kind, bucket, partial(cancel, scope))
            assert scope.cancelled_caught
            assert await bucket.read_many(["a", "b"]) == [b"old", b"old"], kind


def test_failed_batch_can_be_committed_again(bucket):
    batch = bucket.batch()
    batch.put("c", b"1")
    batch.put("a", b"2", if_absent=True)
    with pytest.raises(blockstore.errors.PreconditionFailed):
        batch.commit()
    assert not bucket.exists("c")
    bucket.delete("a")
    assert [info.name for info in batch.commit()] == ["c", "a"]
    assert bucket.read_many(["c", "a"]) == [b"1", b"2"]
    bucket.put("a", b"old")


def test_store_is_closed_after_any_exception(tmp_path):
    for ending in ENDINGS:
        with pytest.raises(ending), blockstore.open(tmp_path) as store:
            raise ending
        with pytest.raises(blockstore.errors.InvalidRequest, match="closed"):
            store.buckets()
