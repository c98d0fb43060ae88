"""A chunk that a client may write to is granted to that client alone."""

from __future__ import annotations

from pathlib import Path

from blockstore.codec.grant import grant_token
from blockstore.codec.messages import Grant, Granted, VolumeCall
from blockstore.errors import BlockStoreError
from blockstore.ids import RequestId, SessionId
from blockstore.runtime.interfaces import Peer
from tests.support.node_harness import VOLUME, NodeHarness, running
from tests.support.waiting import async_wait_until
from tests.unit.daemon.test_roles import Call


async def grant(harness: NodeHarness, mark: str, number: int) -> Granted:
    request = RequestId(SessionId(5), number)
    call = Call(Peer("client", mark, "write", mark), VolumeCall(VOLUME, 0, request, 1, Grant()))
    harness.node._handle(call)
    await async_wait_until(lambda: call.outcome is not None)
    assert not isinstance(call.outcome, BlockStoreError), call.outcome
    assert isinstance(call.outcome, Granted)
    return call.outcome


async def test_grant_token_is_bound_to_caller_even_on_retry(tmp_path: Path) -> None:
    async with running(tmp_path / "store") as harness:
        await (await harness.store.create_bucket("photos")).put("a", b"1")
        key = harness.node.control.views.cluster().grant_key
        first = await grant(harness, "ab", 1)
        assert first.token == grant_token(key, first.chunk, "ab")
        assert await grant(harness, "ab", 1) == first
        again = await grant(harness, "cd", 1)
        assert (again.chunk, again.token) == (first.chunk, grant_token(key, first.chunk, "cd"))
        other = await grant(harness, "cd", 2)
        assert other.chunk != first.chunk
        assert other.token == grant_token(key, other.chunk, "cd")
