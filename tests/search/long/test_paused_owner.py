"""An owner that is paused with SIGSTOP serves no stale read when it continues, on real daemons.

To choose the number of pauses, run `python -m tests.search.long.test_paused_owner 50`.
"""

from __future__ import annotations

import sys
import tempfile
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

import pytest
import trio

from blockstore import aio
from blockstore.codec.messages import Hello, Lookup, VolumeCall
from blockstore.daemon.local_cluster import LocalCluster, LocalNode
from blockstore.errors import BlockStoreError, NotOwner, Unavailable
from blockstore.ids import RequestId, SessionId, VolumeId
from blockstore.runtime.interfaces import HELLO
from blockstore.version import RELEASE
from blockstore_cli.dev import wait_until_settled
from tests.support.processes.raw_client import WIRE, RawClient, request
from tests.support.waiting import LIMIT_SECONDS, async_wait_for

N_PAUSES = 300
N_READERS = 40
N_PIPELINED = 8
BUCKET, KEY = "paused", "key"


def read_until_redirected(client: RawClient, node: LocalNode, volume: VolumeId) -> list[bytes]:
    """Continue the node, and return the values that it serves until it names its successor.

    The lookups are pipelined and never back off, so that the node handles some in every step of its loop.
    """
    lookup = VolumeCall(volume, 0, RequestId(SessionId(1), 1), 1, Lookup(KEY.encode()))
    client.send(b"".join(request(lookup, call_id=n + 1) for n in range(N_PIPELINED)))
    node.thaw()
    values: list[bytes] = []
    n_in_flight = N_PIPELINED
    while n_in_flight:
        prefix, response, value = client.receive()
        error = WIRE.error_of(response)
        if isinstance(error, Unavailable):
            client.send(request(lookup, call_id=prefix.call_id))
            continue
        n_in_flight -= 1
        if error is None:
            values.append(value)
        elif not isinstance(error, NotOwner):
            raise error
    return values


async def read_all(readers: list[aio.Bucket], values: list[bytes]) -> None:
    async def read(reader: aio.Bucket) -> None:
        values.append(await reader.get(KEY))

    async with trio.open_nursery() as nursery:
        for reader in readers:
            nursery.start_soon(read, reader)


async def overwrite_through_successor(location: str, paused: int, value: bytes) -> None:
    """Wait for the failover first, because a write would show the paused owner that it is fenced."""
    with trio.fail_after(LIMIT_SECONDS):
        while True:
            try:
                async with aio.connect(location) as store:
                    await async_wait_for(
                        partial(store.buckets, timeout=0.3),
                        lambda buckets: buckets[0].owner != paused,
                        poll_seconds=0.03,
                    )
                    await (await store.bucket(BUCKET)).put(KEY, value)
                    return
            except BlockStoreError as error:
                if not error.retry:
                    raise


async def pause_owners(cluster: LocalCluster, n_pauses: int) -> None:
    async with AsyncExitStack() as stack:
        stores = [await stack.enter_async_context(aio.connect(cluster.location)) for _ in range(N_READERS)]
        await (await stores[0].create_bucket(BUCKET)).put(KEY, b"0")
        readers = [await store.bucket(BUCKET) for store in stores]
        for number in range(1, n_pauses + 1):
            await read_all(readers, [])  # Every reader now sends its next read to the current owner.
            [view] = await stores[0].buckets()
            [owner] = [node for node in cluster.nodes if node.node == view.owner]
            others = ",".join(node.address for node in cluster.nodes if node is not owner)
            value, values = b"%d" % number, list[bytes]()
            with RawClient(owner, None) as client:
                client.send(WIRE.encode(HELLO, 0, Hello("client", RELEASE), 0, 0))
                client.receive()
                owner.freeze()
                try:
                    await trio.sleep(0.75)  # No failover is faster.
                    await overwrite_through_successor(f"tcp://{others}", owner.node, value)
                    async with trio.open_nursery() as nursery:
                        nursery.start_soon(read_all, readers, values)
                        values += await trio.to_thread.run_sync(
                            read_until_redirected, client, owner, view.volume
                        )
                finally:
                    owner.thaw()
            stale = [read for read in values if read != value]
            assert not stale, f"pause {number}: {len(stale)} reads returned {set(stale)}, not {value!r}"
            if number % 25 == 0:
                print(f"{number} pauses without a stale read", flush=True)


def check_pauses(folder: Path, n_pauses: int) -> None:
    with LocalCluster.create(folder / "lab", 3, security="plain") as cluster:
        wait_until_settled(cluster)
        trio.run(pause_owners, cluster, n_pauses)


@pytest.mark.timeout(3_600)
def test_paused_owner_serves_no_stale_read(tmp_path: Path) -> None:
    check_pauses(tmp_path, N_PAUSES)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        check_pauses(Path(temporary), int(sys.argv[1]) if sys.argv[1:] else N_PAUSES)
