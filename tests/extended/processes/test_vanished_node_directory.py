"""A daemon loses its only disk or its whole directory. A rename looks the same to it as an unmount."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

import blockstore
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.errors import NotAStore
from tests.support.waiting import LIMIT_SECONDS, wait_until


@pytest.fixture
def single(tmp_path: Path) -> Iterator[LocalCluster]:
    with LocalCluster.create(tmp_path / "cluster", 1, security="plain") as cluster:
        yield cluster


@pytest.mark.parametrize(("name", "report"), [("disk-1", "disk_missing"), ("", "node_directory_gone")])
def test_node_serves_again_when_it_returns(
    single: LocalCluster, tmp_path: Path, name: str, report: str
) -> None:
    [node] = single.nodes
    path = node.directory / name
    with blockstore.connect(single.location) as store:
        bucket = store.create_bucket("b")
        bucket.put("before", bytes(300_000))
        away = path.rename(tmp_path / "away")
        path.mkdir()
        wait_until(lambda: report in node.log.read_text())
        if name:
            wait_until(lambda: "disk-missing" in {fact.code for fact in store.status().facts})
        away.rename(path)  # This fails unless the mount point is still empty.
        bucket.put("after", b"2", timeout=LIMIT_SECONDS)
        wait_until(lambda: not store.status().severity)
        assert (bucket.get("before"), bucket.get("after")) == (bytes(300_000), b"2")


@pytest.mark.parametrize("is_replaced", [False, True])
def test_wait_ends_at_a_signal_or_another_directory(
    single: LocalCluster, tmp_path: Path, is_replaced: bool
) -> None:
    [node] = single.nodes
    node.stop()
    node.wrapper = ("env",)  # A forked daemon has no exit code.
    node.start()
    away = node.directory.rename(tmp_path / "away")
    wait_until(lambda: "node_directory_gone" in node.log.read_text())
    if is_replaced:
        partial_copy = shutil.copytree(
            away, tmp_path / "copy", ignore=shutil.ignore_patterns("*.sock", "fragments")
        )
        partial_copy.rename(node.directory)
    else:
        node.request_stop()
    assert node.process is not None
    assert node.process.wait(LIMIT_SECONDS) == (NotAStore.exit_code if is_replaced else 0)
