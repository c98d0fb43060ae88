"""Opening one directory several times in one process.

The first store serves the others, which take over when it closes.
`tests/integration/processes/test_sharing.py` covers separate processes.
"""

import os
import pickle
import shutil
import threading
import time
import warnings
from concurrent.futures import ThreadPoolExecutor

import pytest
import trio

import blockstore
from blockstore import aio
from blockstore.errors import InvalidRequest, NotAStore, StoreLocked
from blockstore.ids import MiB
from blockstore.runtime.disk.directory_lock import DirectoryLock
from tests.support.store.variants import StoreVariant
from tests.support.waiting import LIMIT_SECONDS

LARGE = bytes(range(256)) * 4096


@pytest.fixture
def directory(tmp_path):
    with blockstore.open(tmp_path / "store") as store:
        store.create_bucket("b").put("x", b"1")
    return tmp_path / "store"


@pytest.mark.parametrize("second", ["aio", "blocking", "asyncio"])
async def test_second_store_shares_data_and_takes_over(directory, second):
    first = await trio.to_thread.run_sync(blockstore.open, directory)
    bucket = await trio.to_thread.run_sync(first.bucket, "b")
    async with StoreVariant(second, {"location": directory}).open() as store:
        other = await store.bucket("b")
        file = await other.open("x")
        await other.put("large", LARGE)
        assert await trio.to_thread.run_sync(bucket.get, "large") == LARGE
        await trio.to_thread.run_sync(bucket.put, "large", b"small now")
        assert await other.get("large") == b"small now"
        assert await other.read_many(["large", "x"]) == [b"small now", b"1"]
        device = await store.create_block_device("d", MiB)
        await device.write(5, b"device")
        await trio.to_thread.run_sync(first.close)
        await other.put("y", b"2", if_absent=True)
        await device.write(11, b"s")
        assert await device.read(5, 7) == b"devices"
        assert await other.read_many(["large", "x", "y"]) == [b"small now", b"1", b"2"]
        assert await file.read() == b"1"
        with pytest.raises(StoreLocked):
            DirectoryLock.take(directory / "control")
        async with aio.open(directory) as third:
            assert await (await third.bucket("b")).get("y") == b"2"
    DirectoryLock.take(directory / "control").release()


@pytest.mark.parametrize("reader", ["get", "range", "read_many", "open", "stat", "list"])
async def test_changes_are_immediately_visible_to_the_other_store(directory, reader):
    """This holds even if the reader has cached previous versions."""
    reads = {
        "get": lambda bucket: bucket.get("large"),
        "range": lambda bucket: bucket.get("large", start=1, end=9),
        "read_many": lambda bucket: bucket.read_many(["large", "same"]),
        "stat": lambda bucket: bucket.stat("large"),
    }

    async def read(bucket):
        if reader == "open":
            return await (await bucket.open("large")).read()
        if reader == "list":
            return [entry async for entry in bucket.list()]
        return await reads[reader](bucket)

    async with aio.open(directory) as store:
        writing = await store.bucket("b")
        await writing.put("same", LARGE)
        async with StoreVariant("blocking", {"location": directory}).open() as other:
            reading = await other.bucket("b")
            for number in range(6):
                await writing.put("large", bytes([number]) * len(LARGE))
                for _ in range(3):
                    assert await read(reading) == await read(writing)
                    assert (await reading.get("large"))[:1] == bytes([number])
                    assert await reading.read_many(["same"]) == [LARGE]


def test_close_releases_thread_lock_and_files(directory):
    n_threads, n_files = threading.active_count(), len(os.listdir("/proc/self/fd"))
    for read_only in (False, True, False):
        store = blockstore.open(directory, read_only=read_only)
        assert store.bucket("b").get("x") == b"1"
        store.close()
        DirectoryLock.take(directory / "control").release()
        assert threading.active_count() <= n_threads
        assert len(os.listdir("/proc/self/fd")) <= n_files


@pytest.mark.parametrize("variant", ["aio", "blocking", "asyncio"])
async def test_opening_a_locked_directory_times_out(directory, variant):
    lock = DirectoryLock.take(directory / "control")
    started_at = time.monotonic()
    with pytest.raises(StoreLocked, match=f"process {os.getpid()}"):
        async with StoreVariant(variant, {"location": directory, "timeout": 0.3}).open():
            pass
    assert time.monotonic() - started_at > 0.25
    lock.release()
    async with StoreVariant(variant, {"location": directory, "timeout": LIMIT_SECONDS}).open() as store:
        assert await (await store.bucket("b")).get("x") == b"1"


def test_open_waits_until_the_lock_is_released(directory):
    lock = DirectoryLock.take(directory / "control")
    releasing = threading.Timer(0.2, lock.release)
    releasing.start()
    with blockstore.open(directory, timeout=LIMIT_SECONDS) as store:
        assert store.bucket("b").get("x") == b"1"
    releasing.join()


def test_unpickling_fails_if_the_store_was_replaced(directory):
    with blockstore.open(directory) as store:
        sent = pickle.dumps(store.bucket("b"))
    shutil.rmtree(directory)
    with blockstore.open(directory) as store:
        store.create_bucket("b").put("x", b"another")
    with pytest.raises(NotAStore, match="replaced"):
        pickle.loads(sent)


def test_a_received_store_may_be_closed_and_received_again(directory):
    with blockstore.open(directory) as store:
        sent = pickle.dumps(store)
        for number in range(2):
            received = pickle.loads(sent)
            received.bucket("b").put(f"{number}", b"")
            received.close()
            with pytest.raises(InvalidRequest, match="closed"):
                received.buckets()
        assert [entry.name for entry in store.bucket("b").list()] == ["0", "1", "x"]


def test_a_child_made_by_fork_is_a_client_of_its_parent(directory):
    with blockstore.open(directory) as store:
        bucket = store.bucket("b")
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", DeprecationWarning)  # Python warns of threads
            child = os.fork()
        if not child:
            code = 1
            try:
                bucket.put("child", bucket.get("x"))
                store.close()
                code = 0
            finally:
                os._exit(code)
        assert os.waitpid(child, 0)[1] == 0
        assert bucket.get("child") == b"1"


def test_several_directories_are_one_store_in_any_working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with blockstore.open(["one", "two", "three"]) as store:
        bucket = store.create_bucket("b", policy="ec(2,1)")
        bucket.put("x", LARGE)
        sent = pickle.dumps(bucket)
        (tmp_path / "elsewhere").mkdir()
        monkeypatch.chdir(tmp_path / "elsewhere")
        received = pickle.loads(sent)
        assert received.get("x") == LARGE
        received._bridge.close()
    with blockstore.open([tmp_path / name for name in ("one", "two", "three")], create=False) as store:
        assert store.bucket("b").get("x") == LARGE
    assert not list((tmp_path / "elsewhere").iterdir())


@pytest.mark.parametrize("is_client", [False, True])
def test_interrupted_thread_does_not_disturb_the_others(directory, is_client):
    class Interrupting:
        """A file that raises KeyboardInterrupt on its second read."""

        n_read = 0

        def read(self, size):
            self.n_read += 1
            if self.n_read == 2:
                raise KeyboardInterrupt
            return bytes(size)

    with blockstore.open(directory) as serving, blockstore.open(directory) as second:
        bucket = (second if is_client else serving).bucket("b")

        def work(index):
            for iteration in range(2):
                if index % 4 == 0:
                    with pytest.raises(KeyboardInterrupt):
                        bucket.put(f"{index}", Interrupting())
                bucket.put(f"{index}", b"%d of %d" % (iteration, index))
                assert bucket.get(f"{index}") == b"%d of %d" % (iteration, index)
                assert bucket.read_many(["x", f"{index}"]) == [b"1", b"%d of %d" % (iteration, index)]

        with ThreadPoolExecutor(8) as pool:
            list(pool.map(work, range(16)))
        assert bucket.read_many([f"{index}" for index in range(16)]) == [b"1 of %d" % n for n in range(16)]


def test_snapshot_cache_directory_is_private(directory, tmp_path):
    """The cached index reveals object names and metadata."""
    with blockstore.open(directory) as store:
        store.bucket("b").snapshot("s").cached(tmp_path / "cache" / "maps")
    assert (tmp_path / "cache" / "maps").stat().st_mode & 0o077 == 0
