"""Sharing an embedded store between processes.

Later openers become clients of the first, and take over when it exits.
"""

from __future__ import annotations

import math
import multiprocessing
import os
import pickle
import signal
import subprocess
import sys
import tempfile
import time
import warnings
from collections.abc import Callable, Generator
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
import trio

import blockstore
from blockstore import aio
from blockstore.api import bridge, shared_directory, shared_takeover
from blockstore.api.shared_directory import WRITERS_FIRST_SECONDS, SharedDirectory
from blockstore.codec.frame import FrameWire
from blockstore.daemon.embedded_backend import EmbeddedBackend
from blockstore.errors import (
    InvalidRequest,
    NotAStore,
    PermissionDenied,
    StoreLocked,
    Unavailable,
)
from blockstore.runtime.disk.directory_lock import DirectoryLock, find_holder
from blockstore.runtime.interfaces import Peer
from tests.support.descriptors import list_descriptors
from tests.support.processes import sharing
from tests.support.processes.release import released
from tests.support.sparse_copies import copy_store
from tests.support.waiting import LIMIT_SECONDS, wait_until
from tests.support.written_blocks import read_written_blocks

HOLDER = """
import sys, blockstore
with blockstore.open(sys.argv[1], **eval(sys.argv[2])) as store:
    print("open", flush=True)
    sys.stdin.readline()
"""
METHODS = multiprocessing.get_all_start_methods()


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    with blockstore.open(tmp_path / "store") as store:
        store.create_bucket("b").put("x", b"1")
    return tmp_path / "store"


@contextmanager
def held(directory: Path, *before: str, **options: object) -> Generator[subprocess.Popen[str]]:
    """Keep the store open in another process until it reads a line or is killed."""
    command = [*before, sys.executable, "-c", HOLDER, str(directory), repr(options)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            assert process.stdout.readline() == "open\n"
            yield process
        finally:
            process.kill()


def forked(work: Callable[[], object]) -> int:
    """Run `work` in a forked child and return its PID. The child exits with 0 on success."""
    with warnings.catch_warnings():
        # Python warns about threads, but ours are fork-aware.
        warnings.simplefilter("ignore", DeprecationWarning)
        child = os.fork()
    if child:
        return child
    code = 1
    try:
        work()
        code = 0
    except BaseException as error:
        print(repr(error), file=sys.stderr, flush=True)
    finally:
        os._exit(code)


def succeeds(child: int) -> bool:
    return os.waitpid(child, 0)[1] == 0


# --- failed opens


def test_failed_open_releases_directory_lock(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(directory: SharedDirectory) -> None:
        with pytest.raises(StoreLocked):
            DirectoryLock.take(tmp_path / "control")
        raise KeyboardInterrupt

    with monkeypatch.context() as patched:
        patched.setattr(SharedDirectory, "identify", fail)
        with pytest.raises(KeyboardInterrupt):
            blockstore.open(tmp_path)
    DirectoryLock.take(tmp_path / "control").release()


def test_interrupted_connect_closes_socket(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise KeyboardInterrupt

    with held(directory):
        before = list_descriptors()
        with monkeypatch.context() as patched:
            patched.setattr(bridge, "wait_for_cluster", fail)
            with pytest.raises(KeyboardInterrupt):
                blockstore.open(directory)
        assert list_descriptors() <= before


# --- opening as a client


def test_second_process_shares_store(directory: Path) -> None:
    with held(directory) as holder, blockstore.open(directory) as store:
        assert find_holder(directory / "control") == holder.pid
        bucket = store.bucket("b")
        assert bucket.get("x") == b"1"
        bucket.put("large", bytes(3_000_000))
        assert bucket.get("large") == bytes(3_000_000)
        with blockstore.open(directory) as again:
            assert again.bucket("b").read_many(["x", "large"]) == [b"1", bytes(3_000_000)]


def test_a_client_does_not_import_the_daemon(directory: Path) -> None:
    code = f"""
import sys, blockstore
with blockstore.open({str(directory)!r}) as store:
    assert store.bucket("b").get("x") == b"1"
    assert "blockstore.daemon.embedded" not in sys.modules
"""
    with held(directory):
        subprocess.run([sys.executable, "-c", code], check=True, timeout=60)


def test_commands_work_beside_a_running_program(directory: Path) -> None:
    command = [sys.executable, "-m", "blockstore_cli.main", "--store", str(directory)]
    with blockstore.open(directory) as store:
        result = subprocess.run([*command, "ls", "b"], capture_output=True, text=True, check=True, timeout=60)
        assert result.stdout.split() == ["x"]
        subprocess.run([*command, "put", __file__, "b:y"], check=True, timeout=60)
        assert store.bucket("b").get("y") == Path(__file__).read_bytes()


async def test_trio_clients_share_store(directory: Path) -> None:
    """Two async clients share an event loop with a blocking client, and they take over in turn."""
    async with aio.open(directory) as second_to_come:
        bucket = await second_to_come.bucket("b")
        await bucket.put("y", b"2")
    with held(directory) as holder:
        async with aio.open(directory) as first, aio.open(directory) as second:
            first_bucket, second_bucket = await first.bucket("b"), await second.bucket("b")
            assert await first_bucket.get("y") == await second_bucket.get("y") == b"2"
            holder.kill()
            await first_bucket.put("z", b"3")
            assert await second_bucket.get("z") == b"3"
            assert find_holder(directory / "control") == os.getpid()
            store = await trio.to_thread.run_sync(blockstore.open, directory)
            result = await trio.to_thread.run_sync(lambda: store.bucket("b").get("z"))
            assert result == b"3"
        await trio.to_thread.run_sync(lambda: store.bucket("b").put("z", b"4"))
        await trio.to_thread.run_sync(store.close)


def test_a_deep_directory_and_several_disks(tmp_path: Path) -> None:
    """The path exceeds the length limit for Unix sockets."""
    deep = tmp_path.joinpath(*["a-rather-long-name"] * 8)
    directories = [deep / "one", deep / "two"]
    with blockstore.open(directories) as store, blockstore.open(directories) as holder:
        store.create_bucket("b").put("x", b"1")
        assert holder.bucket("b").get("x") == b"1"


def test_socket_is_accessible_only_to_owner(directory: Path) -> None:
    with blockstore.open(directory):
        assert (directory / "lanes.sock").stat().st_mode & 0o777 == 0o600
    assert not (directory / "lanes.sock").exists()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root may become somebody else")
def test_other_user_is_rejected_despite_socket_permissions(directory: Path) -> None:
    # Every pytest run that starts makes the root of pytest's temporary directories private again.
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        copy_store(directory, shared_copy := Path(folder, "theirs"))
        for path in (Path(folder), shared_copy, *shared_copy.rglob("*")):
            path.chmod(0o777)
        stack.enter_context(blockstore.open(shared_copy))
        (shared_copy / "lanes.sock").chmod(0o777)

        def as_nobody() -> None:
            os.setuid(65_534)
            with pytest.raises(StoreLocked):
                blockstore.open(shared_copy, timeout=0.3)

        assert succeeds(forked(as_nobody))


def test_concurrent_opens_create_one_store(tmp_path: Path) -> None:
    code = """
import sys, blockstore
sys.stdin.readline()
with blockstore.open(sys.argv[1]) as store:
    store.create_bucket("b", exist_ok=True).put(sys.argv[2], b"1", if_absent=True)
"""
    command = [sys.executable, "-c", code, str(tmp_path / "store")]
    processes = [subprocess.Popen([*command, str(number)], stdin=subprocess.PIPE) for number in range(4)]
    for process in processes:
        process.communicate(b"\n", timeout=60)
    assert [process.returncode for process in processes] == [0] * 4
    with blockstore.open(tmp_path / "store") as store:
        assert [entry.name for entry in store.bucket("b").list()] == ["0", "1", "2", "3"]


@pytest.mark.parametrize("ending", ["", "store.close()"])
def test_simultaneous_exits_print_no_errors(directory: Path, ending: str) -> None:
    code = f"""
import sys, blockstore
store = blockstore.open({str(directory)!r})
print(store.bucket("b").get("x"), flush=True)
sys.stdin.readline()
{ending}
"""
    for _ in range(2):
        processes = [
            subprocess.Popen(
                [sys.executable, "-X", "dev", "-c", code],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
            )
            for _ in range(4)
        ]
        for process in processes:
            assert process.stdout is not None
            assert process.stderr is not None
            if process.stdout.readline() != b"b'1'\n":
                pytest.fail(process.stderr.read().decode())
        for process in processes:
            assert process.stdin is not None
            process.stdin.close()
            process.stdin = None
        for process in processes:
            assert process.communicate(timeout=60)[1] == b""
            assert process.returncode == 0


# --- unresponsive server


def stop(process: subprocess.Popen[str]) -> None:
    """Stop the process and wait for all its threads, which could otherwise still respond briefly."""
    process.send_signal(signal.SIGSTOP)
    os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WNOWAIT)


def test_stopped_server_keeps_lock_and_is_named_in_error(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    budgets, pause = list[float](), shared_takeover._pause

    def record_budget(searched: Any, driver: Any, deadline: float) -> Any:
        if deadline < math.inf:  # A standby has no deadline.
            budgets.append(deadline - driver.now())
        return pause(searched, driver, deadline)

    with held(directory) as holder, blockstore.open(directory) as store:
        bucket = store.bucket("b")
        stop(holder)
        monkeypatch.setattr(shared_takeover, "_pause", record_budget)
        with pytest.raises(StoreLocked) as refused:
            blockstore.open(directory, timeout=0.5)
        assert refused.value.fields[1] == holder.pid
        assert max(budgets) <= 0.5
        with pytest.raises(Unavailable, match=rf"process {holder.pid}\b"):
            bucket.put("x", b"2", timeout=1)
        holder.send_signal(signal.SIGCONT)
        assert bucket.get("x") in (b"1", b"2")
        with blockstore.open(directory) as again:
            assert again.bucket("b").get("x") in (b"1", b"2")


@pytest.mark.parametrize("is_async", [False, True])
def test_slow_server_is_reached_within_the_timeout(
    directory: Path, monkeypatch: pytest.MonkeyPatch, is_async: bool
) -> None:
    """The server needs longer for each new connection than the client's first attempts allow."""
    authorize = EmbeddedBackend._authorize

    def authorize_slowly(*arguments: Any) -> Peer:
        time.sleep(0.2)
        return authorize(*arguments)

    async def read_async() -> bytes:
        async with aio.open(directory, timeout=LIMIT_SECONDS) as store:
            return await (await store.bucket("b")).get("x")

    monkeypatch.setattr(EmbeddedBackend, "_authorize", authorize_slowly)
    monkeypatch.setattr(shared_takeover, "SILENCE_SECONDS", 0.1)
    monkeypatch.setattr(shared_takeover, "REACH_SECONDS", 0.1)
    with blockstore.open(directory):
        if is_async:
            assert trio.run(read_async) == b"1"
        else:
            with blockstore.open(directory, timeout=LIMIT_SECONDS) as client:
                assert client.bucket("b").get("x") == b"1"


def try_open(directory: Path, timeout: float) -> blockstore.Store | None:
    """Return None if the server misses the timeout, as it may on a busy machine."""
    with suppress(StoreLocked):
        return blockstore.open(directory, timeout=timeout)
    return None


def test_slow_client_does_not_blame_the_server(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """On a loaded machine, building a process's first codec can take longer than the timeout."""

    def build_slowly() -> FrameWire:
        time.sleep(2.5)
        return FrameWire()

    with held(directory):
        monkeypatch.setattr(shared_directory, "FrameWire", build_slowly)
        # A bound on real time: with retries, a client whose deadline has passed could succeed by chance.
        with blockstore.open(directory, timeout=2) as store:
            assert store.bucket("b").get("x") == b"1"


def test_first_release_and_current_release_exclude_each_other(directory: Path) -> None:
    with held(directory, *released()) as holder:
        with pytest.raises(StoreLocked) as refused:
            blockstore.open(directory, timeout=0.5)
        assert refused.value.fields[1] == holder.pid
        assert holder.stdin is not None
        holder.stdin.write("\n")
        holder.stdin.flush()
        with blockstore.open(directory) as store:
            assert store.bucket("b").get("x") == b"1"
            command = [*released(), sys.executable, "-c", HOLDER, str(directory), "{}"]
            late = subprocess.run(command, input="", capture_output=True, text=True, timeout=60, check=False)
            assert f"StoreLocked: {directory}" in late.stderr
            assert f"in use by process {os.getpid()}" in late.stderr
            assert store.bucket("b").get("x") == b"1"
    with held(directory, *released()):
        pass


def test_moved_or_replaced_directory_is_reported(directory: Path) -> None:
    with held(directory) as holder, blockstore.open(directory) as store:
        bucket = store.bucket("b")
        directory.rename(directory.with_name("elsewhere"))
        holder.kill()
        holder.wait()
        with pytest.raises((Unavailable, NotAStore)):
            bucket.get("x", timeout=1)
        assert not directory.exists(), "no empty store may be created in its place"
        with blockstore.open(directory) as another:
            another.create_bucket("b").put("x", b"another")
            with pytest.raises(NotAStore, match="replaced"):
                bucket.get("x")


# --- child processes and pickling


def read_and_write(bucket: blockstore.Bucket, name: str) -> tuple[int, bytes]:
    bucket.put(name, name.encode())
    return os.getpid(), bucket.get("x")


@pytest.mark.parametrize("method", METHODS)
def test_process_pool_workers_use_pickled_bucket(directory: Path, method: str) -> None:
    names = [f"{method}-{number}" for number in range(20)]
    with blockstore.open(directory) as store:
        bucket = store.bucket("b")
        with ProcessPoolExecutor(2, multiprocessing.get_context(method)) as pool:
            results = list(pool.map(read_and_write, [bucket] * 20, names))
        assert {value for _, value in results} == {b"1"}
        assert os.getpid() not in {pid for pid, _ in results}
        assert bucket.read_many(names) == [name.encode() for name in names]


def test_snapshots_samples_and_stores_can_be_pickled(directory: Path) -> None:
    with blockstore.open(directory) as store:
        bucket = store.bucket("b")
        snapshot = bucket.snapshot("one")
        sent = pickle.dumps((store, bucket, snapshot, snapshot.samples(seed=1)))
        bucket.put("x", b"2")
        code = """
import pickle, sys
store, bucket, snapshot, samples = pickle.load(sys.stdin.buffer)
assert (bucket.get("x"), snapshot.get("x")) == (b"2", b"1")
assert [volume.name for volume in store.buckets()] == ["b"]
assert len(samples) == 1
"""
        subprocess.run([sys.executable, "-c", code], input=sent, check=True, timeout=60, cwd="/")


def test_forked_children_use_store_without_closing_it(directory: Path) -> None:
    with blockstore.open(directory) as store:
        bucket = store.bucket("b")

        def child(number: int) -> None:
            for turn in range(20):
                bucket.put(f"{number}", b"%d" % turn)
                assert bucket.get(f"{number}") == b"%d" % turn
            assert succeeds(forked(lambda: bucket.put(f"grandchild {number}", b"")))
            store.close()  # must not stop the parent's
            with pytest.raises(InvalidRequest, match="closed"):
                bucket.get("x")

        children = [forked(lambda number=number: child(number)) for number in range(3)]  # type: ignore[misc]
        assert [succeeds(child) for child in children] == [True] * 3
        assert bucket.read_many(["0", "1", "2", "grandchild 2"]) == [b"19", b"19", b"19", b""]


def test_forked_child_does_not_inherit_lock_or_sockets(directory: Path) -> None:
    """The parent's clients must notice its death immediately and take over."""
    code = f"""
import os, signal, sys, blockstore
store = blockstore.open({str(directory)!r})
print("open", flush=True)
sys.stdin.readline()
if child := os.fork():
    print(child, flush=True)
signal.pause()
"""
    command = [sys.executable, "-W", "ignore", "-c", code]
    parent = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    assert parent.stdin is not None
    assert parent.stdout is not None
    assert parent.stdout.readline() == "open\n"
    with blockstore.open(directory) as store:
        parent.stdin.write("\n")
        parent.stdin.flush()
        child = int(parent.stdout.readline())
        try:
            parent.kill()
            parent.wait()
            store.bucket("b").put("x", b"2", timeout=60)
            assert find_holder(directory / "control") == os.getpid()
        finally:
            os.kill(child, signal.SIGKILL)
            parent.stdin.close()
            parent.stdout.close()


def test_writable_device_survives_server_death(directory: Path) -> None:
    with held(directory) as holder, blockstore.open(directory) as store:
        device = store.create_block_device("d", 1 << 20)
        device.write(0, b"1" * 4096)
        holder.kill()
        device.write(4096, b"2" * 4096)
        assert device.read(0, 8192) == b"1" * 4096 + b"2" * 4096


# --- read-only access


def state_of(directory: Path) -> dict[str, tuple[object, ...]]:
    """Return the size, times and content of each file.

    Block counts are omitted because the file system changes them.
    """
    result: dict[str, tuple[object, ...]] = {}
    for path in sorted(directory.rglob("*")):
        status = path.stat()
        content = read_written_blocks(path) if path.is_file() else 0
        result[str(path)] = (status.st_size, status.st_mtime_ns, status.st_ctime_ns, content)
    return result


def check_reader(store: blockstore.Store) -> None:
    bucket = store.bucket("b")
    assert bucket.get("x") == b"1"
    assert [entry.name for entry in bucket.list()] == ["x"]
    for change in (
        lambda: bucket.put("x", b"2"),
        lambda: bucket.put("x", bytes(1_000_000)),
        lambda: bucket.delete("x"),
        lambda: bucket.snapshot("s"),
        lambda: store.create_bucket("c"),
    ):
        with pytest.raises(PermissionDenied, match="read-only"):
            change()


def test_read_only_openers_coexist_and_change_nothing(directory: Path) -> None:
    before = state_of(directory)
    with held(directory, read_only=True), blockstore.open(directory, read_only=True) as store:
        check_reader(store)
        assert succeeds(forked(lambda: check_reader(store)))
        with pytest.raises(StoreLocked):
            blockstore.open(directory, timeout=0.3)
    assert state_of(directory) == before
    with pytest.raises(NotAStore):
        blockstore.open(directory.with_name("none"), read_only=True)
    with pytest.raises(InvalidRequest, match="--role read"):
        blockstore.open("tcp://127.0.0.1:1", read_only=True)


async def test_read_only_under_trio(directory: Path) -> None:
    before = await trio.to_thread.run_sync(state_of, directory)
    async with aio.open(directory, read_only=True) as store, aio.open(directory, read_only=True) as holder:
        bucket = await store.bucket("b")
        assert await bucket.get("x") == await (await holder.bucket("b")).get("x") == b"1"
        with pytest.raises(PermissionDenied, match="read-only"):
            await bucket.put("x", b"2")
    assert await trio.to_thread.run_sync(state_of, directory) == before


def test_read_only_open_recovers_in_memory(directory: Path) -> None:
    """A copy of a running store stands in for the files of a killed process."""
    with held(directory) as holder, blockstore.open(directory) as store:
        store.bucket("b").put("y", b"2")
        stop(holder)  # Keep the files unchanged while they are copied.
        copied = directory.with_name("copied")
        copy_store(directory, copied, "*.sock")
        holder.send_signal(signal.SIGCONT)
    before = state_of(copied)
    with blockstore.open(copied, read_only=True) as reader:
        assert reader.bucket("b").read_many(["x", "y"]) == [b"1", b"2"]
    assert state_of(copied) == before


def test_reader_becomes_client_of_writer(directory: Path) -> None:
    store = blockstore.open(directory)
    with held(directory) as heir, blockstore.open(directory, read_only=True) as reader:
        check_reader(reader)
        store.bucket("b").put("y", b"2")
        assert reader.bucket("b").get("y") == b"2"
        store.close()
        assert reader.bucket("b").get("y") == b"2"
        assert find_holder(directory / "control") == heir.pid, "a writer has priority in the takeover"
        heir.kill()
        assert reader.bucket("b").get("y", timeout=WRITERS_FIRST_SECONDS + 20) == b"2"
        with pytest.raises(StoreLocked):
            DirectoryLock.take(directory / "control")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root may mount")
def test_store_on_read_only_mount(directory: Path, tmp_path: Path) -> None:
    """Several readers can open it, with or without a writer on the original path."""
    path = tmp_path / "mounted"
    path.mkdir()
    code = """
import subprocess, sys, blockstore
store, path = sys.argv[1:]
subprocess.run(["mount", "--bind", store, path], check=True)
subprocess.run(["mount", "-o", "remount,ro,bind", path], check=True)
with blockstore.open(path, read_only=True) as one, blockstore.open(path, read_only=True) as two:
    assert one.bucket("b").get("x") == two.bucket("b").get("x") == b"1"
try:
    blockstore.open(path)
except blockstore.errors.NoAccess as error:
    assert "Read-only" in str(error), error
else:
    raise AssertionError("it was written to")
"""
    command = ["unshare", "--mount", sys.executable, "-c", code, str(directory), str(path)]
    before = state_of(directory)
    subprocess.run(command, check=True, timeout=60)
    assert state_of(directory) == before
    with blockstore.open(directory):
        subprocess.run([*command[:4], code.partition("try:")[0], *command[5:]], check=True, timeout=60)


# --- takeover


def test_repeated_server_kills_lose_no_writes(tmp_path: Path) -> None:
    """Clients see no errors, and each acknowledged write is applied exactly once."""
    sharing.run(tmp_path, n_kills=6, seed=1)


@pytest.mark.parametrize("is_pickled", [False, True])
def test_worker_reconnect_uses_call_timeout(directory: Path, is_pickled: bool) -> None:
    """Collecting a DataLoader's iterator can block the serving thread for longer than the open timeout."""
    with held(directory) as holder, wait_until(lambda: try_open(directory, timeout=3)) as store:
        bucket = store.bucket("b")
        sent = pickle.dumps(bucket)
        holder.send_signal(signal.SIGSTOP)
        child = forked(lambda: (pickle.loads(sent) if is_pickled else bucket).get("x"))
        time.sleep(4)  # Pause the server for longer than the open timeout.
        holder.send_signal(signal.SIGCONT)
        assert os.waitpid(child, 0)[1] == 0
