"""Forks in C, which run none of Python's hooks."""

import subprocess
import sys
from textwrap import dedent

import pytest

import blockstore
from tests.support.waiting import LIMIT_SECONDS

PRELUDE = """
import ctypes, faulthandler, os, pathlib, signal, sys, time, blockstore
from blockstore.errors import InvalidRequest

def count_active_threads():
    count = 0
    for path in pathlib.Path("/proc/self/task").iterdir():
        try:
            count += (path / "stat").read_text().rpartition(")")[2].split()[0] != "S"
        except OSError:
            count += 1  # It has just ended.
    return count

def fork(last_step=bool):
    sys.setswitchinterval(1000)  # No other thread may be asking for the interpreter's lock.
    time.sleep(0.01)
    while count_active_threads() > 1:
        time.sleep(0.01)
    last_step()
    child = ctypes.PyDLL(None).fork()
    sys.setswitchinterval(0.005)
    if not child:
        faulthandler.register(signal.SIGALRM, chain=True)
        signal.alarm(int(sys.argv[3]) // 2)
    return child

def join(child):
    assert os.waitpid(child, 0)[1] == 0

def check_refused(call):
    try:
        call()
    except InvalidRequest as error:
        assert "--lazy-apps" in str(error), error
    else:
        raise AssertionError("the call was accepted")
"""


def run_program(source, location, credentials=""):
    arguments = map(str, (location, credentials, LIMIT_SECONDS))
    command = [sys.executable, "-c", PRELUDE + dedent(source), *arguments]
    result = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_SECONDS, check=False)
    assert result.returncode == 0, result.stderr
    assert "Traceback" not in result.stderr


@pytest.fixture
def directory(tmp_path):
    with blockstore.open(tmp_path) as store:
        store.create_bucket("b").put("x", b"old")
    return tmp_path


def test_children_share_no_session_or_key_with_their_parent(cluster):
    source = """
        bucket = blockstore.connect(sys.argv[1], credentials=sys.argv[2]).create_bucket("workers")
        bucket.put("parent", b"parent")
        for name in "abc":
            if not (child := fork()):
                bucket.put(name, name.encode())
                assert bucket.get(name) == name.encode()
                sys.exit()
            join(child)
        bucket.put("d", b"d")
        assert bucket.read_many(list("abcd")) == [b"a", b"b", b"c", b"d"]
    """
    run_program(source, cluster.location, cluster.credentials)


@pytest.mark.parametrize(
    "action",
    ["pass", "file.discard()", "del file", "write_and_discard()"],
)
def test_child_leaves_a_temporary_file_to_its_parent(cluster, action):
    source = f"""
        from contextlib import suppress
        store = blockstore.connect(sys.argv[1], credentials=sys.argv[2])
        bucket = store.create_bucket("files", exist_ok=True)
        file = bucket.open("large", "w+b")
        file.write(bytes(17 * 2**20))
        file.write(b"buffered")

        def write_and_discard():
            with suppress(InvalidRequest):
                file.write(bytes(2**20))
            file.discard()

        if not (child := fork()):
            {action}
            sys.exit()
        join(child)
        file.close()
        assert bucket.get("large", start=17 * 2**20) == b"buffered"
    """
    run_program(source, cluster.location, cluster.credentials)


EMBEDDED = """
    import pickle, trio, blockstore.aio
    store = blockstore.open(sys.argv[1])
    bucket = store.bucket("b")
    bucket.put("x", b"old")  # Only a volume whose takeover is complete admits direct reads.
    assert [bucket.get("x") for _ in range(3)] == [b"old"] * 3

    async def open_async():
        async with blockstore.aio.open(sys.argv[1]):
            pass

    for call in (
        lambda: bucket.get("x"),
        lambda: bucket.exists("x"),
        lambda: bucket.put("x", b"child"),
        lambda: blockstore.open(sys.argv[1]),
        lambda: pickle.loads(pickle.dumps(bucket)),
        lambda: trio.run(open_async),
        None,
    ):
        if not (child := fork(lambda: [bucket.get("x") for _ in range(3)])):  # This admits direct reads.
            if call:
                check_refused(call)
                check_refused(call)
            sys.exit()
        join(child)
    bucket.put("x", b"new")
"""


def test_child_of_the_server_is_refused_and_exits_without_harm(directory):
    run_program(EMBEDDED, directory)
    with blockstore.open(directory) as store:
        assert store.bucket("b").get("x") == b"new"


def test_child_of_a_client_is_refused_and_exits_without_harm(directory):
    with blockstore.open(directory) as store:
        run_program(EMBEDDED, directory)
        assert store.bucket("b").get("x") == b"new"


def test_refused_child_does_not_keep_the_store_locked(directory):
    source = """
        store = blockstore.open(sys.argv[1])
        (refused, tell_refused), (reopened, tell_reopened) = os.pipe(), os.pipe()
        if not (child := fork()):
            os.close(tell_reopened)
            check_refused(lambda: store.bucket("b"))
            os.close(tell_refused)
            os.read(reopened, 1)
            sys.exit()
        os.close(tell_refused)
        os.read(refused, 1)
        store.close()
        blockstore.open(sys.argv[1]).close()
        os.close(tell_reopened)
        join(child)
    """
    run_program(source, directory)


def test_store_that_is_first_opened_after_the_fork_works(directory):
    source = """
        import blockstore.api.shared_bridge
        if not (child := fork()):
            blockstore.open(sys.argv[1]).bucket("b").put("x", b"child")
            sys.exit()
        join(child)
        assert blockstore.open(sys.argv[1]).bucket("b").get("x") == b"child"
    """
    run_program(source, directory)


def test_child_does_not_wait_for_a_name_query_of_its_parent():
    source = """
        import socket, threading
        from blockstore.runtime.net.name_lookup import NameCache
        cache, parent, is_asked = NameCache(), os.getpid(), threading.Event()

        def answer(*_, **__):
            if os.getpid() == parent:
                is_asked.set()
                threading.Event().wait()
            return ["address"]

        socket.getaddrinfo = answer
        threading.Thread(target=cache.resolve, args=("node",), daemon=True).start()
        is_asked.wait()
        if not (child := fork()):
            os._exit(cache.resolve("node") != ["address"])
        join(child)
    """
    run_program(source, "")


def test_child_leaves_deferred_closes_to_its_parent():
    source = """
        from blockstore.runtime.machine.reentrancy import run_deferred_closes, run_inside, try_defer_close
        closed = []
        run_inside(lambda: try_defer_close(lambda: closed.append("file")))
        child = fork()
        run_deferred_closes()
        assert closed == (["file"] if child else [])
        if child:
            join(child)
    """
    run_program(source, "")
