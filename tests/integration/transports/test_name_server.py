"""Peers with host names stay reachable while the name server hangs, fails or changes its records."""

from __future__ import annotations

import socket
import threading
from collections import Counter

import pytest
import trio

from blockstore.ids import NodeId
from blockstore.runtime.interfaces import BusPeer
from blockstore.runtime.net import name_lookup
from blockstore.runtime.net.name_lookup import NameCache, resolve_host
from blockstore.runtime.net.real_bus import RealBus
from tests.integration.transports.test_bus import A, B, BusInbox
from tests.integration.transports.test_real_bus import CLIENT, CLOCK, SERVER, connect
from tests.support.waiting import LIMIT_SECONDS

NAME = "node.test"


class NameServer:
    """A replacement for `getaddrinfo`. A record is a list of addresses or an error number."""

    def __init__(self):
        self.records, self.hanging, self.n_queries = {}, set(), Counter()
        self.is_released, self._getaddrinfo = threading.Event(), socket.getaddrinfo

    def __call__(self, host, port, type=0, flags=0):
        record = [host]
        if host.endswith(".test") and not flags & socket.AI_NUMERICHOST:
            self.n_queries[host] += 1
            if host in self.hanging:
                self.is_released.wait()
            if isinstance(record := self.records.get(host, socket.EAI_NONAME), int):
                raise socket.gaierror(record, "no address")
        flags |= socket.AI_NUMERICHOST
        return [self._getaddrinfo(address, port, type=type, flags=flags)[0] for address in record]


@pytest.fixture
def names(monkeypatch):
    server = NameServer()
    monkeypatch.setattr(socket, "getaddrinfo", server)
    monkeypatch.setattr(name_lookup, "_cache", NameCache())
    yield server
    server.is_released.set()


def receiver(inbox, host, port=0):
    return RealBus(A, inbox, SERVER, {CLIENT.public: B}.get, CLOCK, host=host, port=port)


def sender():
    return RealBus(B, BusInbox(), CLIENT, {SERVER.public: A}.get, CLOCK)


async def resolve():
    with trio.fail_after(LIMIT_SECONDS):
        return [info[4] for info in await resolve_host(NAME, 7)]


@pytest.mark.parametrize(
    ("host", "record"),
    [
        ("::1", ["::1"]),
        ("::1", ["127.0.0.1", "::1"]),
        ("127.0.0.1", ["::1", "127.0.0.1"]),
        ("127.0.0.3", ["127.0.0.2", "127.0.0.3"]),
    ],
)
async def test_bus_finds_the_address_at_which_the_peer_listens(names, host, record):
    names.records[NAME], inbox = record, BusInbox()
    async with receiver(inbox, host) as a, sender() as b:
        b.set_peers({A: BusPeer(NAME, a.port, SERVER.public)})
        await connect(inbox, b, A)


async def test_hanging_name_does_not_delay_other_peers(names):
    names.records[NAME], names.hanging, inbox = ["127.0.0.1"], {"dead.test"}, BusInbox()
    async with receiver(inbox, "127.0.0.1") as a, sender() as b:
        dead = BusPeer("dead.test", a.port, SERVER.public)
        b.set_peers({NodeId(3): dead, A: BusPeer(NAME, a.port, SERVER.public)})
        await inbox.until(lambda: len(inbox.messages) > 20, lambda: b.publish(b"heartbeat"))
    assert names.n_queries["dead.test"] == 1


@pytest.mark.parametrize(
    ("host", "record"),
    [("127.0.0.2", ["127.0.0.2"]), ("::1", ["::1"]), ("127.0.0.1", socket.EAI_NONAME)],
    ids=["moved", "moved-to-ipv6", "name-gone"],
)
async def test_bus_reaches_a_restarted_peer(names, host, record):
    names.records[NAME] = ["127.0.0.1"]
    async with sender() as b:
        async with receiver(inbox := BusInbox(), "127.0.0.1") as a:
            b.set_peers({A: BusPeer(NAME, a.port, SERVER.public)})
            await connect(inbox, b, A)
        names.records[NAME], n_queries = record, names.n_queries[NAME]
        await inbox.until(lambda: names.n_queries[NAME] > n_queries, lambda: b.send(A, b"heartbeat"))
        async with receiver(inbox := BusInbox(), host, a.port):
            await connect(inbox, b, A)


async def test_last_address_is_used_until_the_name_server_responds(names, monkeypatch):
    names.records[NAME] = ["127.0.0.1"]
    await resolve()
    names.records[NAME], names.hanging = ["127.0.0.2"], {NAME}
    for _ in range(5):
        assert await resolve() == [("127.0.0.1", 7)]
    assert names.n_queries[NAME] <= 2
    monkeypatch.setattr(name_lookup, "FRESH_RESULT_SECONDS", LIMIT_SECONDS)
    names.is_released.set()
    assert await resolve() == [("127.0.0.2", 7)]
    names.records[NAME] = socket.EAI_AGAIN
    assert await resolve() == [("127.0.0.2", 7)]
    del names.records[NAME]
    with pytest.raises(socket.gaierror, match="no address"):
        await resolve()
