"""Opening an embedded store whose server is alive, but slower than the default timeout."""

import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
import trio

import blockstore
from blockstore import aio
from blockstore.api.opening import CONNECT_SECONDS
from blockstore.daemon.embedded_backend import EmbeddedBackend
from blockstore.daemon.node import StorageNode
from blockstore.errors import StoreLocked
from blockstore.runtime.machine.stopped_processes import StopDetector
from tests.integration.processes.test_sharing import held, stop
from tests.support.waiting import LIMIT_SECONDS, wait_until

SLOW_SECONDS = CONNECT_SECONDS + 1.5


@pytest.fixture
def directory(tmp_path):
    with blockstore.open(tmp_path) as store:
        store.create_bucket("b").put("x", b"1")
    return tmp_path


def read_blocking(directory):
    with blockstore.open(directory) as store:
        return store.bucket("b").get("x")


def read_async(directory):
    async def read():
        async with aio.open(directory) as store:
            return await (await store.bucket("b")).get("x")

    return trio.run(read)


@pytest.mark.parametrize(
    ("n_prompt", "read"), [(0, read_blocking), (1, read_async)], ids=["greeting", "session"]
)
def test_open_waits_for_a_busy_server(directory, monkeypatch, n_prompt, read):
    authorize, connections = EmbeddedBackend._authorize, []

    def authorize_slowly(*arguments):
        if len(connections) == n_prompt:
            time.sleep(SLOW_SECONDS)
        connections.append(None)
        return authorize(*arguments)

    monkeypatch.setattr(EmbeddedBackend, "_authorize", authorize_slowly)
    with blockstore.open(directory):
        assert read(directory) == b"1"
    assert len(connections) > n_prompt


def test_open_waits_for_a_closing_server(directory, monkeypatch):
    shorten_journals, is_closing = StorageNode.shorten_journals, threading.Event()

    async def shorten_slowly(node, **options):
        if not is_closing.is_set():
            is_closing.set()
            await trio.sleep(SLOW_SECONDS)
        await shorten_journals(node, **options)

    monkeypatch.setattr(StorageNode, "shorten_journals", shorten_slowly)
    with ThreadPoolExecutor() as pool:
        closed = pool.submit(blockstore.open(directory).close)
        assert is_closing.wait(LIMIT_SECONDS)
        assert read_blocking(directory) == b"1"
        closed.result()


def test_stopped_server_gets_no_extra_time(directory):
    with held(directory) as holder:
        stop(holder)
        resume = threading.Timer(5 * CONNECT_SECONDS, holder.send_signal, [signal.SIGCONT])
        resume.start()
        try:
            with pytest.raises(StoreLocked) as refused:
                blockstore.open(directory)
        finally:
            resume.cancel()
        assert refused.value.fields[1] == holder.pid


def test_throttled_process_does_not_count_as_stopped():
    detector = StopDetector()

    def let_run():
        process.send_signal(signal.SIGCONT)
        time.sleep(0.02)  # the share that the limiter grants
        stop(process)
        return not detector.is_stopped(process.pid)

    with subprocess.Popen([sys.executable, "-c", "while True: pass"]) as process:
        try:
            stop(process)
            assert detector.is_stopped(process.pid)
            wait_until(let_run)
            assert detector.is_stopped(process.pid)
        finally:
            process.kill()


def test_32_processes_wait_for_a_starved_server(directory, monkeypatch):
    source = """
import sys, blockstore.api.shared_bridge
print(flush=True)
sys.stdin.read()
with blockstore.open(sys.argv[1]) as store:
    store.bucket("b").put(sys.argv[2], b"1", if_absent=True)
"""
    authorize, is_starved = EmbeddedBackend._authorize, threading.Event()

    def starve_once(*arguments):
        if not is_starved.is_set():
            is_starved.set()
            time.sleep(SLOW_SECONDS)
        return authorize(*arguments)

    monkeypatch.setattr(EmbeddedBackend, "_authorize", starve_once)
    names = [f"p{number:02}" for number in range(32)]
    with ExitStack() as stack:
        command, pipe = [sys.executable, "-c", source, directory], subprocess.PIPE
        processes = [
            stack.enter_context(subprocess.Popen([*command, name], stdin=pipe, stdout=pipe)) for name in names
        ]
        for process in processes:
            process.stdout.readline()
        with blockstore.open(directory) as store:
            for process in processes:
                process.stdin.close()
            assert [process.wait(LIMIT_SECONDS) for process in processes] == [0] * 32
            assert store.bucket("b").read_many(names) == [b"1"] * 32
