"""A connection that passes no usable bytes is replaced, and a slow one is kept (invariant 21)."""

import time
from contextlib import contextmanager, suppress

import pytest

from blockstore.codec.messages import Ok, Ping
from blockstore.config import ORDINARY_TLS_VARIABLE
from blockstore.errors import ConnectionLost, DeadlineExceeded, ProtocolViolation
from blockstore.ids import KiB
from blockstore.runtime.deadlines import Attempt
from blockstore.runtime.interfaces import Address
from blockstore.runtime.net import flow_monitor, server_connection
from tests.integration.transports.test_caller import CallerHarness, echo
from tests.support.faulty_proxy import FaultyProxy, LengthenRecord, StopAfter
from tests.support.rpc_harness import RpcHarness
from tests.support.waiting import LIMIT_SECONDS

STALL_SECONDS = 2.0
N_ATTEMPTS_MAX = 8


@pytest.fixture
def proxied(tmp_path, monkeypatch):
    monkeypatch.setattr(flow_monitor, "STALL_SECONDS_MAX", STALL_SECONDS)

    @contextmanager
    def start(caller_kind, kind="tls", handler=echo):
        if kind == "ordinary tls":
            monkeypatch.setenv(ORDINARY_TLS_VARIABLE, "1")
        world = CallerHarness(caller_kind, RpcHarness(kind.split()[-1], tmp_path))
        with world.serve(handler) as target, FaultyProxy((target.host, target.port)).running() as proxy:
            yield world, proxy, Address("127.0.0.1", proxy.port)

    return start


async def ping(caller, address, data=b"", deadline=None):
    response = await caller.call(address, Ping(), [data], deadline or caller.now() + LIMIT_SECONDS)
    assert response.payload.take_bytes() == data


async def retry(caller, address, data=b"", *, is_fixed=False):
    for _ in range(N_ATTEMPTS_MAX):
        with suppress(DeadlineExceeded, ConnectionLost, ProtocolViolation):
            now = caller.now()
            return await ping(caller, address, data, now + 1.5 if is_fixed else Attempt(now))
        await caller.sleep(0.15)
    raise AssertionError("every call failed")


@pytest.mark.parametrize(
    ("caller_kind", "kind", "hook", "n_bytes", "is_fixed"),
    [
        ("blocking", "tls", "on_response", 0, False),
        ("blocking", "tcp", "on_request", 0, True),
        ("trio", "tls", "on_request", 0, False),
        ("trio", "ordinary tls", "on_response", 9, True),
        ("asyncio", "tcp", "on_response", 0, False),
        ("asyncio", "tls", "on_request", 9, True),
    ],
)
def test_connection_that_passes_no_bytes_is_replaced(proxied, caller_kind, kind, hook, n_bytes, is_fixed):
    async def program(caller):
        await ping(caller, address)
        setattr(proxy, hook, StopAfter(n_bytes))
        await retry(caller, address, is_fixed=is_fixed)

    with proxied(caller_kind, kind) as (world, proxy, address):
        world.run(program)
        assert proxy.n_connections > 1


def test_call_with_a_distant_deadline_learns_of_a_stuck_connection(proxied):
    async def program(caller):
        await ping(caller, address)
        proxy.on_response = StopAfter(0)
        with pytest.raises(ConnectionLost):
            await ping(caller, address, deadline=caller.now() + 10 * STALL_SECONDS)
        await ping(caller, address)

    with proxied("blocking") as (world, proxy, address):
        world.run(program)


@pytest.mark.parametrize(
    ("caller_kind", "hook", "n_bytes"),
    [("blocking", "on_response", 0), ("trio", "on_request", 0), ("asyncio", "on_response", 5 * KiB)],
)
def test_connection_with_a_damaged_record_length_is_replaced(proxied, caller_kind, hook, n_bytes):
    async def program(caller):
        await ping(caller, address)
        setattr(proxy, hook, LengthenRecord())
        await retry(caller, address, bytes(n_bytes))

    with proxied(caller_kind) as (world, proxy, address):
        world.run(program)
        assert proxy.n_connections > 1


@pytest.mark.parametrize("kind", ["tls", "ordinary tls"])
def test_server_that_stops_inside_its_first_record_is_left(proxied, monkeypatch, kind):
    select_stream = server_connection.select_stream

    def stop_after_handshake(stream):
        if proxy.n_connections == 1:
            proxy.on_response = StopAfter(9)
        return select_stream(stream)

    async def program(caller):
        with pytest.raises(ConnectionLost):
            await ping(caller, address, deadline=caller.now() + 10 * STALL_SECONDS)
        await retry(caller, address)

    monkeypatch.setattr(server_connection, "select_stream", stop_after_handshake)
    with proxied("blocking", kind) as (world, proxy, address):
        world.run(program)


@pytest.mark.parametrize("hook", ["on_request", "on_response"])
def test_slow_link_keeps_its_connection_inside_one_record(proxied, hook):
    def trickle(data):
        for start in range(0, len(data), 2 * KiB):
            time.sleep(0.05)  # the rate of the link
            yield data[start : start + 2 * KiB]

    async def program(caller):
        await ping(caller, address)
        setattr(proxy, hook, trickle)
        await ping(caller, address, bytes(160 * KiB), Attempt(caller.now(), seconds=STALL_SECONDS))

    with proxied("blocking") as (world, proxy, address):
        world.run(program)
        assert proxy.n_connections == 1


def test_server_that_sends_pulses_keeps_its_connection(proxied):
    held = []

    def hold(call):
        if isinstance(call.message, Ping):
            echo(call)
        else:
            held.append(call)

    async def program(caller):
        await ping(caller, address)
        for _ in range(2):
            with pytest.raises(DeadlineExceeded):
                await caller.call(address, Ok(), [], Attempt(caller.now(), seconds=STALL_SECONDS))
        await ping(caller, address)

    with proxied("trio", handler=hold) as (world, proxy, address):
        world.run(program)
        assert proxy.n_connections == 1
