"""A client whose entire cluster is killed or frozen times out, reports what it tried, and can be closed."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import blockstore
from blockstore.config import OPERATION_SECONDS
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.errors import BlockStoreError, Unavailable
from blockstore_cli.dev import wait_until_settled
from tests.support.command_line import mentions
from tests.support.waiting import NEVER_SECONDS, wait_for

TIMEOUT = 2.0


def outcome_of(bucket: blockstore.Bucket, number: int) -> tuple[BlockStoreError | None, float]:
    """Put or get until a call fails, and return the error and the duration of that call."""
    while True:
        began = time.monotonic()
        try:
            if number % 2:
                bucket.put(f"{number}", bytes(1_000), timeout=TIMEOUT)
            else:
                assert bucket.get("x", timeout=TIMEOUT) == b"1"
        except BlockStoreError as error:
            return error, time.monotonic() - began


def test_minority_node_reports_missing_quorum(tmp_path: Path) -> None:
    with LocalCluster.create(tmp_path / "c", 3, security="plain") as cluster:
        wait_until_settled(cluster)
        cluster.stop()
        cluster.nodes[1].start()

        def connect() -> str:
            with pytest.raises(Unavailable) as refused:
                blockstore.connect(cluster.location, timeout=TIMEOUT)
            return str(refused.value)

        # On a busy machine, the node may not answer within the timeout.
        message = wait_for(connect, lambda text: "Node 2" in text)
    assert mentions(message, "Node 2", "majority")
    assert "1, 2, 3" in message
    assert "address" not in message


@pytest.mark.parametrize("fault", ["kill", "freeze"])
def test_client_times_out_and_closes(tmp_path: Path, fault: str) -> None:
    with LocalCluster.create(tmp_path / "c", 2, security="plain") as cluster:
        store = blockstore.connect(cluster.location)
        bucket = store.create_bucket("b")
        bucket.put("x", b"1")
        with ThreadPoolExecutor(4) as pool:
            calls = [pool.submit(outcome_of, bucket, number) for number in range(4)]
            for node in cluster.nodes:
                node.kill() if fault == "kill" else node.freeze()
            for call in calls:
                error, seconds = call.result()
                assert isinstance(error, Unavailable)
                assert "tried" in str(error)
                # Only the duration shows which timeout applied, and the default cannot be changed.
                assert seconds < OPERATION_SECONDS, "the call used the default timeout"
            in_flight = pool.submit(bucket.get, "x", timeout=NEVER_SECONDS)
            store.close()  # This hangs if it waits for the call.
            with pytest.raises(BlockStoreError):
                in_flight.result()
        with pytest.raises(BlockStoreError, match=r"closed|not open"):
            bucket.get("x")
