"""`samples()` propagates errors unchanged and never skips a sample."""

import pytest
import trio
import trio.testing

import blockstore
from blockstore import aio
from blockstore.errors import Unavailable

NAMES = [f"{number:02}" for number in range(20)]


def fill(directory):
    with blockstore.open(directory) as store:
        bucket = store.create_bucket("b")
        for name in NAMES:
            bucket.put(name, name.encode())
        bucket.snapshot("s")


@pytest.mark.parametrize("prefetch", [0, 3])
@pytest.mark.parametrize("n_good", [0, 2])
async def test_unreadable_batch_raises_instead_of_ending_iteration(tmp_path, monkeypatch, prefetch, n_good):
    await trio.to_thread.run_sync(fill, tmp_path)
    async with aio.open(tmp_path) as store:
        snapshot = await (await store.bucket("b")).at("s")
        read, left = snapshot.read_many, [n_good]

        async def read_or_fail(names, **options):
            left[0] -= 1
            if left[0] < 0:
                raise Unavailable("The owner is away.")
            return await read(names, **options)

        monkeypatch.setattr(snapshot, "read_many", read_or_fail)
        seen = []

        async def see_all():
            async with snapshot.samples(batch=4, prefetch=prefetch) as batches:
                async for batch in batches:
                    seen.append(batch)

        with pytest.raises(Unavailable, match="away"):
            await see_all()
        assert len(seen) <= n_good
        assert all(len(batch) == 4 for batch in seen)


@pytest.mark.parametrize("error", [KeyError, KeyboardInterrupt, SystemExit])
async def test_exception_in_block_propagates_unchanged(tmp_path, error):
    await trio.to_thread.run_sync(fill, tmp_path)
    async with aio.open(tmp_path) as store:
        snapshot = await (await store.bucket("b")).at("s")

        async def fail_after(n_taken):
            async with snapshot.samples(batch=4) as batches:
                for _ in range(n_taken):
                    await anext(batches)
                raise error

        for n_taken in (0, 1):
            with pytest.raises(error):
                await fail_after(n_taken)
        async with snapshot.samples(batch=4) as batches:
            async for _ in batches:
                break
        with trio.CancelScope() as scope:
            async with snapshot.samples(batch=4):
                await trio.testing.wait_all_tasks_blocked()
                scope.cancel()
                await trio.sleep_forever()
        assert scope.cancelled_caught


async def test_blocking_and_async_samples_agree(tmp_path):
    await trio.to_thread.run_sync(fill, tmp_path)

    choices = (
        {"batch": 3, "start": 2},
        {"batch": 7, "start": 2, "prefetch": 0},
        {"batch": 5, "start": 4},
        {"batch": 3, "seed": 5, "epoch": 2, "rank": 2, "world_size": 3, "start": 1},
        {"batch": 4, "prefix": "1", "prefetch": 1},
        {"batch": 100},
        {"prefix": "none"},
    )

    def read_all():
        """Return the batches for each set of options."""
        with blockstore.open(tmp_path) as store:
            snapshot = store.bucket("b").at("s")
            iterators = [snapshot.samples(**options) for options in choices]
            results = [list(samples) for samples in iterators]
            assert [samples.position for samples in iterators] == [len(samples) for samples in iterators]
            assert [list(samples) for samples in iterators] == [[]] * len(iterators), (
                "the iterators must be exhausted"
            )
            return results

    results = await trio.to_thread.run_sync(read_all)
    async with aio.open(tmp_path) as store:
        snapshot = await (await store.bucket("b")).at("s")
        for options, expected in zip(choices, results, strict=True):
            async with snapshot.samples(**options) as batches:
                assert [batch async for batch in batches] == expected
    names = [[name for batch in batches for name, _ in batch] for batches in results]
    assert (
        [len(set(selection)) for selection in names]
        == [len(selection) for selection in names]
        == [14, 6, 0, 3, 10, 20, 0]
    )
    assert all(data == name.encode() for batches in results for batch in batches for name, data in batch)
