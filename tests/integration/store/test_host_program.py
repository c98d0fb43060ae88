"""An embedded store inside a program: a slow start, exit handlers, unclosed files and standard error."""

import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from textwrap import dedent

import pytest

import blockstore
from blockstore.api import shared_bridge
from blockstore.daemon import embedded, embedded_logging
from blockstore.daemon.setup.pending_node import PendingNode
from blockstore.runtime.disk.directory_lock import is_holder_starting
from tests.support.waiting import LIMIT_SECONDS


def run_program(directory, source, code=0):
    """Run a program that must exit with `code`, and return its standard error."""
    command = [sys.executable, "-c", dedent(source)]
    result = subprocess.run(
        command, cwd=directory, capture_output=True, text=True, timeout=LIMIT_SECONDS, check=False
    )
    assert result.returncode == code, result.stderr
    return result.stderr


@pytest.mark.parametrize("phase", ["creation", "first open", "later open"])
def test_open_waits_for_a_starting_process(tmp_path, monkeypatch, phase):
    if phase == "later open":
        blockstore.open(tmp_path).close()
    owner, name = (PendingNode, "_begin") if phase == "creation" else (embedded, "sync_node_files")
    step, stalled, resume = getattr(owner, name), threading.Event(), threading.Event()
    now, skipped = shared_bridge._SharedStore.now, []

    def stall(argument):
        result = step(argument)
        stalled.set()
        resume.wait(LIMIT_SECONDS)
        return result

    async def skip_time(driver, seconds):
        skipped.append(6)
        if len(skipped) == 3:
            resume.set()
            first.result()
            skipped.clear()

    monkeypatch.setattr(owner, name, stall)
    monkeypatch.setattr(shared_bridge._SharedStore, "now", lambda driver: now(driver) + sum(skipped))
    monkeypatch.setattr(shared_bridge._SharedStore, "sleep", skip_time)
    with ThreadPoolExecutor() as pool:
        first = pool.submit(blockstore.open, tmp_path)
        try:
            assert stalled.wait(LIMIT_SECONDS)
            with blockstore.open(tmp_path) as second:
                second.create_bucket("b")
                assert not is_holder_starting(tmp_path / "control")
        finally:
            resume.set()
            first.result().close()


def test_exit_handlers_can_write_and_open_files_are_flushed(tmp_path):
    errors = run_program(tmp_path, """
        import atexit
        def save(name):
            bucket.put(name, bytes(300_000))
            text.write(name)
        atexit.register(lambda: late.close())
        atexit.register(save, "a")
        import blockstore
        atexit.register(save, "b")
        store = blockstore.open("data")
        atexit.register(save, "c")
        bucket, tree = store.create_bucket("b"), store.create_file_tree("t")
        text, binary, late = tree.open("text", "a"), tree.open("binary", "w+b"), bucket.open("late", "w")
        binary.write(b"data")
    """)  # fmt: skip
    assert errors == ""
    assert not (tmp_path / "data/lanes.sock").exists(), "the store was closed"
    with blockstore.open(tmp_path / "data") as store:
        assert [entry.name for entry in store.bucket("b").list()] == ["a", "b", "c", "late"]
        assert [store.file_tree("t").read(name) for name in ("text", "binary")] == [b"cba", b"data"]


def test_data_that_is_lost_at_exit_is_reported_once(tmp_path):
    errors = run_program(tmp_path, """
        import blockstore, io
        store = blockstore.open("data")
        bucket, tree = store.create_bucket("b"), store.create_file_tree("t")
        bucket.put("old", b"1")
        files = bucket.open("new", "w"), bucket.open("old", "a"), io.TextIOWrapper(tree.open("wrapped", "wb"))
        for file in files:
            file.write("text")
    """, code=120)  # fmt: skip
    assert [errors.count(repr(name)) for name in ("new", "old", "wrapped")] == [0, 1, 1], errors


def test_store_in_a_temporary_directory_exits_silently(tmp_path):
    errors = run_program(tmp_path, """
        import blockstore, tempfile
        directory = tempfile.TemporaryDirectory(dir=".", ignore_cleanup_errors=True)
        store = blockstore.open(directory.name)
        store.create_bucket("b").put("x", b"1")
    """)  # fmt: skip
    assert errors == ""


@pytest.mark.parametrize(
    ("call", "is_reported"),
    [("delete()", True), ("threading.Timer(0.1, delete).start()", True), ("atexit.register(delete)", False)],
)
def test_deleted_directory_is_reported_unless_the_program_is_exiting(tmp_path, call, is_reported):
    errors = run_program(tmp_path, f"""
        import atexit, blockstore, os, threading
        bucket = blockstore.open("data").create_bucket("b")
        bucket.put("x", b"1")
        def delete():
            os.rename("data", "away")
            try:
                bucket.put("y", b"2", timeout=1)
            except blockstore.BlockStoreError:
                open("refused", "w").close()
        {call}
    """)  # fmt: skip
    assert (tmp_path / "refused").exists()
    assert ("disk-failed" in errors) == is_reported, errors


def test_close_flushes_its_own_files_even_if_one_fails(tmp_path):
    with blockstore.open(tmp_path) as server:
        tree, doomed = server.create_file_tree("t"), server.create_file_tree("doomed")
        store = blockstore.open(tmp_path)
        files = [store.file_tree("t").open(mode, mode) for mode in ("w", "a", "w+")]
        files.append(store.file_tree("doomed").open("lost", "w"))
        for file in files:
            file.write("data")
        detached = store.file_tree("t").open("detached", "w").detach()
        detached.write(b"data")
        if (child := os.fork()) == 0:
            try:
                store.close()
            finally:
                os._exit(0)
        os.waitpid(child, 0)
        doomed.unlink("lost")
        with tree.open("other", "w") as other:
            with pytest.raises(OSError, match="lost"):
                store.close()
            assert not other.closed
        assert all(file.closed for file in files)
        assert [tree.read(name) for name in ("w", "a", "w+", "detached")] == [b"data"] * 4
        with pytest.raises(blockstore.InvalidRequest):
            store.buckets()


def test_only_risks_are_printed_until_logging_is_configured(tmp_path):
    errors = run_program(tmp_path, """
        import blockstore, contextlib, logging, sys
        def provoke():
            # Another thread delivers the node's records, and closing the node waits for it.
            with blockstore.open("data"), blockstore.open("data", timeout=600) as client:
                with contextlib.suppress(blockstore.InvalidRequest):
                    client.create_bucket("b", policy="replicatd(3)")
            logging.getLogger("blockstore.daemon").warning("disk_event code=%s", "disk-failed")
        provoke()
        print("CONFIGURED", file=sys.stderr)
        logging.basicConfig()
        provoke()
    """)  # fmt: skip
    before, after = errors.split("CONFIGURED")
    assert before == "disk_event code=disk-failed\n"
    assert (after.count("request refused"), after.count("disk_event")) == (1, 1)


def test_each_risk_names_a_logged_event():
    source = "".join(path.read_text() for path in Path(blockstore.__file__).parent.rglob("*.py"))
    assert [event for event in embedded_logging.DATA_AT_RISK if f'"{event} ' not in source] == []
