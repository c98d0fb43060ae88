"""An unclosed store releases its resources when it is garbage collected."""

from __future__ import annotations

import gc
import os
import subprocess
import sys
import threading
from pathlib import Path

import pytest

import blockstore
from tests.support.waiting import wait_until


def own_threads() -> set[threading.Thread]:
    """Return the threads of all stores. Those of earlier tests may end at any time."""
    return {thread for thread in threading.enumerate() if thread.name.startswith(("blockstore", "disk "))}


def own_files(path: Path) -> list[str]:
    """Return the files under `path` that this process has open."""
    paths: list[str] = []
    for number in os.listdir("/proc/self/fd"):
        try:
            paths.append(os.readlink(f"/proc/self/fd/{number}"))
        except FileNotFoundError:
            continue
    return [name for name in paths if name.startswith(str(path))]


def test_dropped_store_releases_threads_and_descriptors(tmp_path: Path) -> None:
    before = own_threads()
    bucket = blockstore.open(tmp_path).create_bucket("b")
    gc.collect()
    bucket.put("x", b"1")  # the bucket keeps the store alive
    held = [bucket]
    del bucket
    with pytest.warns(ResourceWarning, match=f"unclosed store in {tmp_path}"):
        held.clear()
    wait_until(lambda: own_threads() <= before and not own_files(tmp_path))
    with blockstore.open(tmp_path) as store:
        assert store.bucket("b").get("x") == b"1"


def test_dropped_client_store_releases_threads_and_descriptors(tmp_path: Path) -> None:
    code = "import sys, blockstore\nwith blockstore.open(sys.argv[1]) as store: print(flush=True); input()"
    before = own_threads()
    with subprocess.Popen([sys.executable, "-c", code, tmp_path], stdin=-1, stdout=-1) as serving:
        assert serving.stdout is not None
        serving.stdout.readline()
        n_files = len(os.listdir("/proc/self/fd"))
        held = [blockstore.open(tmp_path)]
        held[0].create_bucket("b").put("x", b"1")
        with pytest.warns(ResourceWarning, match="unclosed store"):
            held.clear()
        wait_until(lambda: own_threads() <= before and len(os.listdir("/proc/self/fd")) <= n_files)
        serving.communicate(b"\n")


def test_store_in_a_cycle_is_collected_during_another_stores_call(tmp_path: Path) -> None:
    """Garbage collection can run in any thread, including a store's own, so finalizers must not block."""
    with blockstore.open(tmp_path / "kept") as live_store:
        bucket = live_store.create_bucket("b")
        with pytest.warns(ResourceWarning, match="unclosed store"):
            put_while_garbage_is_collected(bucket, tmp_path)
        assert bucket.get("x") == b"2"


def put_while_garbage_is_collected(bucket: blockstore.Bucket, path: Path) -> None:
    threshold = gc.get_threshold()
    try:
        for number in range(3):
            cycle: list[object] = [blockstore.open(path / str(number))]
            cycle.append(cycle)
            del cycle
            gc.set_threshold(1, 1, 1)
            bucket.put("x", b"%d" % number)
            gc.set_threshold(*threshold)
    finally:
        gc.set_threshold(*threshold)
    gc.collect()


def test_closed_store_is_dropped_without_a_warning(tmp_path: Path) -> None:
    store = blockstore.open(tmp_path)
    store.close()
    del store  # a warning is an error here
    gc.collect()
