"""Connecting by host name honors timeouts even if the resolver hangs. The resolver is faked."""

from __future__ import annotations

import os
import socket
import threading
from collections.abc import Generator
from pathlib import Path
from typing import Any, Literal

import pytest
import trio
import trio.testing

import blockstore
from blockstore import aio
from blockstore.client.cluster import ClusterSession
from blockstore.codec.messages import Ok, Ping
from blockstore.errors import ConnectionLost, DeadlineExceeded, Unavailable
from blockstore.runtime.interfaces import Address, Caller
from blockstore.runtime.net.name_lookup import resolve_host
from tests.integration.transports.test_caller import CALLERS, CallerHarness, ping_only, soon
from tests.support.rpc_harness import RpcHarness
from tests.support.waiting import LIMIT_SECONDS

HANGS, KNOWN, UNKNOWN = "hangs.test", "known.test", "unknown.test"


@pytest.fixture(autouse=True)
def resolver(monkeypatch: pytest.MonkeyPatch) -> Generator[None]:
    """Install a resolver that resolves `KNOWN`, and hangs on `HANGS` until the test ends."""
    is_over = threading.Event()
    getaddrinfo = socket.getaddrinfo

    def resolve(host: Any, port: Any, family: int = 0, type: int = 0, proto: int = 0, flags: int = 0) -> Any:
        if host in (HANGS, KNOWN, UNKNOWN) and not flags & socket.AI_NUMERICHOST:
            if host == HANGS:
                is_over.wait()
            if host != KNOWN:
                raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
            host = "127.0.0.1"
        return getaddrinfo(host, port, family, type, proto, flags | socket.AI_NUMERICHOST)

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    yield
    is_over.set()
    for thread in threading.enumerate():
        if thread.name == "name query":  # The next test would otherwise share its result.
            thread.join(LIMIT_SECONDS)


@pytest.fixture(params=CALLERS)
def world(request: pytest.FixtureRequest, tmp_path: Path) -> CallerHarness:
    caller: Literal["trio", "blocking"] = request.param
    return CallerHarness(caller, RpcHarness("tcp", tmp_path))


def test_hanging_lookup_times_out_without_blocking_other_calls(world: CallerHarness) -> None:
    with world.serve(ping_only) as address:

        async def program(caller: Caller) -> None:
            with pytest.raises(DeadlineExceeded):
                await caller.call(Address(HANGS, 1), Ping(), [], soon(caller, 0.2))
            for host in ("127.0.0.1", KNOWN):
                response = await caller.call(Address(host, address.port), Ping(), [], soon(caller))
                assert response.message == Ok()

        world.run(program)


@pytest.mark.parametrize("host", [UNKNOWN, "a" * 64 + ".test", "a..test"])
def test_unknown_host_raises_connection_lost(world: CallerHarness, host: str) -> None:
    async def program(caller: Caller) -> None:
        with pytest.raises(ConnectionLost, match=r"not known|host name"):
            await caller.call(Address(host, 1), Ping(), [], soon(caller))

    world.run(program)


@pytest.fixture
def budgets(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """The seconds that each retry loop had left when it started."""
    recorded, retry = list[float](), ClusterSession.retry

    def record(cluster: ClusterSession, attempt: Any, deadline: float, *args: Any, **kwargs: Any) -> Any:
        recorded.append(float(deadline) - cluster.caller.now())
        return retry(cluster, attempt, deadline, *args, **kwargs)

    monkeypatch.setattr(ClusterSession, "retry", record)
    return recorded


def test_connecting_ends_within_its_timeout(budgets: list[float]) -> None:
    with pytest.raises(Unavailable):
        blockstore.connect(f"tcp://{HANGS}:7000", timeout=0.3).close()
    assert max(budgets) <= 0.3


async def test_connecting_under_trio_ends_within_its_timeout(budgets: list[float]) -> None:
    with trio.fail_after(LIMIT_SECONDS), pytest.raises(Unavailable):
        async with aio.connect(f"tcp://{HANGS}:7000", timeout=0.3):
            pass
    assert max(budgets) <= 0.3


async def test_hanging_lookups_do_not_exhaust_thread_pool() -> None:
    n_threads = trio.to_thread.current_default_thread_limiter().total_tokens
    async with trio.open_nursery() as nursery:
        for _ in range(int(n_threads)):
            nursery.start_soon(resolve_host, HANGS, 1)
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    with trio.fail_after(LIMIT_SECONDS):
        assert await trio.to_thread.run_sync(os.getpid) == os.getpid()
