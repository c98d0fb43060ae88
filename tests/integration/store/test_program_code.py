"""Whatever code of the program runs, in whichever thread, a call returns or raises (invariant 24)."""

import gzip
import json
import subprocess
import sys
from textwrap import dedent

import pytest

import blockstore
from tests.support.paths import ROOT
from tests.support.seeds import seeds
from tests.support.waiting import LIMIT_SECONDS

PRELUDE = '''
import gc, logging, os, signal, sys, threading, time
import blockstore
from tests.support.waiting import wait_until

node_log = logging.getLogger("blockstore.daemon")

def run_in_node(store, work):
    """Run `work` in the node's own thread, as the collector may, and wait for it."""
    done = threading.Event()
    store._bridge._store._bridge._token.run_sync_soon(lambda: (work(), done.set()))
    done.wait()

class Handler(logging.Handler):
    def __init__(self, emit):
        super().__init__()
        self.emit = emit
        logging.getLogger().addHandler(self)
'''


@pytest.fixture
def run_program(tmp_path):
    """Return a function that runs a program which must succeed, and returns its standard output."""

    def run(source, code=0):
        command = [
            sys.executable,
            "-c",
            f"import sys; sys.path.append({str(ROOT)!r}){PRELUDE}{dedent(source)}",
        ]
        result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=LIMIT_SECONDS)
        assert result.returncode == code, result.stderr
        assert "Traceback" not in result.stderr
        return result.stdout

    return run


def run_random_calls(location, seed, *credentials):
    command = [sys.executable, "-m", "tests.support.host_programs.random_calls", location, str(seed), "100"]
    result = subprocess.run([*command, *credentials], cwd=ROOT, capture_output=True, text=True, check=False)
    assert (result.returncode, result.stderr) == (0, "")
    results = json.loads(result.stdout)
    assert results.keys() >= {"finalizer worked", "signal worked", "logger worked"}
    return results


@pytest.mark.parametrize("seed", seeds(2))
def test_calls_at_random_moments_lose_no_acknowledged_write(tmp_path, seed):
    assert "finalizer refused" in run_random_calls(tmp_path, seed)


def test_calls_at_random_moments_in_a_client_of_another_process(tmp_path):
    with blockstore.open(tmp_path):
        run_random_calls(tmp_path, seeds(1)[0])


def test_calls_at_random_moments_in_a_client_of_a_cluster(cluster):
    run_random_calls(cluster.location, seeds(1)[0], cluster.credentials)


def test_finalizer_in_the_nodes_thread_is_refused(run_program):
    output = run_program("""
        class Result:
            def __del__(self):
                try:
                    bucket.put("late", b"1")
                except blockstore.InvalidRequest:
                    print("refused")

        gc.disable()
        with blockstore.open("data") as store:
            bucket = store.create_bucket("results")
            cycle = [Result()]
            cycle.append(cycle)
            del cycle
            run_in_node(store, gc.collect)
            bucket.put("next", b"2")
            print([entry.name for entry in bucket.list()])
    """)
    assert output == "refused\n['next']\n"


@pytest.mark.parametrize("ending", ["store.close()", "", "run_in_node(store, store.close)"])
def test_unclosed_files_of_a_tree_are_stored(run_program, tmp_path, ending):
    modes = ["w", "wb", "w+", "w+b", "a"]
    run_program(f"""
        gc.disable()
        store = blockstore.open("data")
        tree = store.create_file_tree("files")
        cycle = [tree.open(mode, mode) for mode in {modes}]
        [file.write(b"text" if "b" in mode else "text") for file, mode in zip(cycle, {modes})]
        cycle += [cycle, tree.open("w"), tree.open("unbuffered", "wb", buffering=0)]
        del cycle
        run_in_node(store, gc.collect)
        {ending}
    """)
    with blockstore.open(tmp_path / "data") as store:
        assert [store.file_tree("files").path(mode).read_text() for mode in modes] == ["text"] * len(modes)


@pytest.mark.parametrize("collect", ["gc.collect()", "run_in_node(store, gc.collect)"])
def test_store_in_the_same_cycle_closes_after_its_file(run_program, tmp_path, collect):
    run_program(f"""
        class Report:
            def __init__(self):
                self.cycle, self.store = self, blockstore.open("data")
                self.file = self.store.create_file_tree("files").open("report", "w")
                self.file.write("text")

            def __del__(self):
                self.store.close()

        gc.disable()
        with blockstore.open("other") as store:
            Report()
            {collect}
    """)
    with blockstore.open(tmp_path / "data") as store:
        assert store.file_tree("files").path("report").read_text() == "text"


@pytest.mark.parametrize("ending", ["store.close()", "wait_until(lambda: len(list(bucket.list())) == 3)"])
def test_unclosed_writers_of_a_bucket_are_stored_from_the_node(run_program, tmp_path, ending):
    run_program(f"""
        import fsspec, io
        gc.disable()
        store = blockstore.open("data")
        bucket = store.create_bucket("results")
        fs = fsspec.filesystem("blockstore", store="data")
        cycle = [bucket.open("text", "w"), io.TextIOWrapper(bucket.open("wrapped", "wb"))]
        dropped = [fs.open("results/gzip", "w", compression="gzip")]
        [file.write("text") for file in cycle + dropped]
        cycle.append(cycle)
        del cycle
        run_in_node(store, lambda: (gc.collect(), dropped.clear()))
        wait_until(lambda: bucket.exists("gzip"))
        {ending}
    """)
    with blockstore.open(tmp_path / "data") as store:
        bucket = store.bucket("results")
        assert bucket.get("text") == bucket.get("wrapped") == gzip.decompress(bucket.get("gzip")) == b"text"


def test_blocked_finalizer_ends_neither_timeouts_nor_ctrl_c(run_program):
    output = run_program("""
        with blockstore.open("data") as store:
            bucket = store.create_bucket("results")
            is_stuck, release = threading.Event(), threading.Event()
            block = lambda: (is_stuck.set(), release.wait())
            threading.Thread(target=run_in_node, args=(store, block)).start()
            is_stuck.wait()
            for data in (b"1", bytes(2**20)):
                try:
                    bucket.put("timed out", data, timeout=0.3)
                except blockstore.Unavailable:
                    print("timeout")
            signal.signal(signal.SIGALRM, signal.default_int_handler)
            signal.setitimer(signal.ITIMER_REAL, 0.3)
            try:
                bucket.put("interrupted", b"2", timeout=3600)
            except KeyboardInterrupt:
                print("interrupt")
            release.set()
            bucket.put("later", b"3")
            print([entry.name for entry in bucket.list()])
    """)
    assert output == "timeout\ntimeout\ninterrupt\n['later']\n"


def test_blocked_finalizer_does_not_end_timeouts_under_asyncio(run_program):
    output = run_program("""
        import asyncio, blockstore.asyncio
        from blockstore.api.asyncio_support.node_thread import _NodeThread

        async def main():
            async with blockstore.asyncio.open("data") as store:
                bucket, release = await store.create_bucket("results"), threading.Event()
                (node,) = [each for each in gc.get_objects() if type(each) is _NodeThread]
                node._token.run_sync_soon(release.wait)
                try:
                    await bucket.put("timed out", b"1", timeout=0.1)
                except blockstore.Unavailable:
                    release.set()
                await bucket.put("later", b"2")
                print([entry.name async for entry in bucket.list()])

        asyncio.run(main())
    """)
    assert output == "['later']\n"


def test_change_of_a_device_within_another_is_refused(tmp_path):
    with blockstore.open(tmp_path) as store:
        device, errors = store.create_block_device("disk", 2**20), []
        device.write(0, b"1")
        device.snapshot("first")
        device.write(0, b"2")

        def write_again(*_):
            assert len(device.read(0, 1)) == 1
            with pytest.raises(blockstore.InvalidRequest) as caught:
                device.write(0, b"3")
            errors.append(caught.value)

        device.rollback("first", write_again)
        assert (bool(errors), device.read(0, 1)) == (True, b"1")


def test_root_handler_writes_to_a_bucket(run_program):
    output = run_program("""
        with blockstore.open("data") as store:
            bucket, records = store.create_bucket("logs"), []

            def emit(record):
                bucket.put(f"{len(records):05}", record.getMessage().encode())
                records.append(record)

            logging.getLogger().setLevel(logging.DEBUG)
            Handler(emit)
            for number in range(5):
                store.create_bucket(f"bucket-{number}").put("x", bytes(200_000))
            run_in_node(store, lambda: [node_log.info("event number=%d", number) for number in range(50)])
            logged_by = time.time()
        events = [record for record in records if record.msg.startswith("event number")]
        assert [record.args for record in events] == [(number,) for number in range(50)]
        assert all(record.created <= logged_by and record.threadName == "blockstore" for record in events)
        logging.disable()
        with blockstore.open("data") as store:
            print(len(list(store.bucket("logs").list())) >= len(records) > 50)
    """)
    assert output == "True\n"


@pytest.mark.parametrize("api", ["aio", "asyncio"])
def test_handler_writes_to_an_async_store(run_program, api):
    output = run_program(f"""
        import asyncio, trio, blockstore.{api}

        is_written = threading.Event()

        def emit(record):
            if not is_written.is_set():
                with blockstore.open("data") as same_store:
                    same_store.bucket("logs").put("record", b"1")
                is_written.set()

        async def main():
            async with blockstore.{api}.open("data") as store:
                bucket = await store.create_bucket("logs")
                logging.getLogger().setLevel(logging.INFO)
                Handler(emit)
                await (await store.create_bucket("other")).put("x", b"1")
                await {"trio.to_thread.run_sync" if api == "aio" else "asyncio.to_thread"}(is_written.wait)
                print(await bucket.get("record"))

        {"trio.run(main)" if api == "aio" else "asyncio.run(main())"}
    """)
    assert output == "b'1'\n"


def test_handler_whose_writes_cause_records_comes_to_an_end(run_program):
    output = run_program("""
        from blockstore.daemon import delivery_thread

        with blockstore.open("data") as store:
            bucket, records = store.create_bucket("logs"), []

            def emit(record):
                records.append(record)
                bucket.put("log", b"1")
                run_in_node(store, lambda: node_log.warning("slow_write"))

            handler = Handler(emit)
            run_in_node(store, lambda: node_log.warning("first"))
            wait_until(lambda: not delivery_thread._current.has_work)
            handler.emit = records.append
            run_in_node(store, lambda: node_log.warning("disk_event"))
        assert len(records) < 200
        print("disk_event" in [record.msg for record in records])
    """)
    assert output == "True\n"


def test_blocked_handler_stops_neither_the_node_nor_its_close(run_program):
    output = run_program("""
        from blockstore.daemon import delivery_thread

        delivery_thread.FLUSH_SECONDS = 0.1
        release, records = threading.Event(), []

        def emit(record):
            release.wait()
            records.append(record)

        with blockstore.open("data") as store:
            node_log.setLevel(logging.DEBUG)
            Handler(emit)
            run_in_node(store, lambda: [node_log.debug("noise") for _ in range(11_000)])
            run_in_node(store, lambda: node_log.error("important"))
            store.create_bucket("results").put("x", b"1")
        release.set()
        wait_until(lambda: "important" in [record.msg for record in records])
        print(sum(record.args[0] for record in records if "dropped" in record.msg) >= 1000)
    """)
    assert output == "True\n"


def test_exit_delivers_the_rest_and_a_child_does_not(run_program):
    output = run_program("""
        import logging.handlers

        store, release = blockstore.open("data"), threading.Event()
        Handler(lambda record: release.wait())
        buffering = logging.handlers.MemoryHandler(99, 99, logging.StreamHandler(sys.stdout))
        logging.getLogger().addHandler(buffering)
        run_in_node(store, lambda: [node_log.warning("record %d", number) for number in range(3)])
        if (child := os.fork()) == 0:
            release.set()
            blockstore.open("child").close()
            sys.exit()
        os.waitpid(child, 0)
        release.set()
    """)
    assert output == "record 0\nrecord 1\nrecord 2\n"


@pytest.mark.parametrize("api", ["blocking", "aio"])
def test_store_of_a_killed_process_opens_under_a_frozen_clock(run_program, api):
    source = """
        store = blockstore.open("data")
        store.create_bucket("results").put("x", b"1")
        os.kill(os.getpid(), signal.SIGKILL)
    """
    run_program(source, code=-9)
    output = run_program(f"""
        import trio, blockstore.aio

        now, wall, frozen = time.monotonic(), time.time(), time.monotonic
        time.monotonic, time.time, time.time_ns = lambda: now, lambda: wall, lambda: int(wall * 1e9)
        for module in list(sys.modules.values()):  # freezegun also replaces what was imported by name.
            if getattr(module, "__name__", "").startswith("blockstore"):
                for name in [name for name, value in vars(module).items() if value is frozen]:
                    setattr(module, name, time.monotonic)

        async def main():
            async with blockstore.aio.open("data") as store:
                print(await (await store.bucket("results")).get("x"))

        if {api == "aio"}:
            trio.run(main)
        else:
            with blockstore.open("data") as store:
                store.bucket("results").put("y", bytes(2**20))
                print(store.bucket("results").get("x"))
    """)
    assert output == "b'1'\n"


def test_put_keeps_a_c_signal_handler(run_program):
    output = run_program("""
        import faulthandler

        signal.signal(signal.SIGTERM, lambda *_: print("Python's handler"))
        faulthandler.register(signal.SIGTERM, sys.stdout, all_threads=False, chain=True)
        with blockstore.open("data") as store:
            store.create_bucket("results").put("x", b"1")
            signal.raise_signal(signal.SIGTERM)
    """)
    assert output.startswith("Stack (most recent call first)")
    assert output.endswith("Python's handler\n")


def test_call_that_interrupts_a_first_import_is_refused(run_program):
    output = run_program("""
        def interrupt(event, arguments):
            if event == "exec" and str(arguments[0].co_filename).endswith("api/blocking_tree.py"):
                try:
                    store.create_file_tree("nested")
                except blockstore.InvalidRequest as error:
                    print("refused" if "in the middle of" in str(error) else error)

        with blockstore.open("store") as store:
            sys.addaudithook(interrupt)
            store.create_file_tree("tree")
            print([tree.name for tree in store.file_trees()])
    """)
    assert output == "refused\n['tree']\n"


def test_destructor_at_exit_is_refused_with_advice(run_program):
    output = run_program("""
        class Results:
            def __init__(self):
                self.bucket = blockstore.open("store").create_bucket("results")

            def __del__(self):
                for call in (lambda: self.bucket.put("last", b"1"), lambda: blockstore.open("other")):
                    try:
                        call()
                    except blockstore.InvalidRequest as error:
                        print("atexit" in error.next_step)

        results = Results()
    """)
    assert output == "True\nTrue\n"
