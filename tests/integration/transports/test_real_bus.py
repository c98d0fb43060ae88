"""Authentication and limits of the real bus, tested with plain ZeroMQ sockets."""

from __future__ import annotations

import errno
import logging
import re
from collections.abc import Iterator

import pytest
import trio
import zmq

from blockstore.config import BUS_PACK_BYTES_MAX
from blockstore.errors import Busy, Corrupt, InvalidRequest
from blockstore.ids import MiB, NodeId
from blockstore.runtime.interfaces import BusPeer
from blockstore.runtime.loop.real_clock import RealClock
from blockstore.runtime.net.bus_pack import encode_packs
from blockstore.runtime.net.real_bus import UNREACHED_SECONDS_MIN, BusKeys, RealBus
from tests.integration.transports.test_bus import A, B, BusInbox
from tests.support.descriptors import list_descriptors

CLOCK = RealClock()
SERVER, CLIENT = BusKeys.generate(), BusKeys.generate()


def reject_all_keys(_: bytes) -> NodeId | None:
    return None


class RawSockets:
    """Creates plain ZeroMQ sockets outside the bus."""

    def __init__(self) -> None:
        self.context = zmq.Context()
        self._sockets: list[zmq.Socket[bytes]] = []

    def socket(self, kind: int) -> zmq.Socket[bytes]:
        self._sockets.append(self.context.socket(kind))
        return self._sockets[-1]

    def dial(self, bus: RealBus, keys: BusKeys | None = None) -> zmq.Socket[bytes]:
        socket = self.socket(zmq.PUSH)
        if keys is not None:
            socket.setsockopt(zmq.CURVE_PUBLICKEY, keys.public)
            socket.setsockopt(zmq.CURVE_SECRETKEY, keys.secret)
            socket.setsockopt(zmq.CURVE_SERVERKEY, SERVER.public)
        socket.connect(f"tcp://127.0.0.1:{bus.port}")
        return socket


@pytest.fixture
def outside() -> Iterator[RawSockets]:
    outside = RawSockets()
    yield outside
    outside.context.destroy(linger=0)


def pack_of(sender: NodeId, *messages: bytes) -> bytes:
    [(pack, _)] = encode_packs(sender, messages)
    return pack


async def connect(inbox: BusInbox, bus: RealBus, to: NodeId) -> None:
    """Wait until the connection is up and no probe message is still in flight."""
    await inbox.until(lambda: bool(inbox.messages), lambda: bus.send(to, b"hello"))
    bus.send(to, b"connected")
    await inbox.until(lambda: inbox.messages[-1][1] == b"connected")


async def test_bus_outlasts_a_lack_of_descriptors(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(_: int) -> None:
        raise zmq.ZMQError(errno.EMFILE)

    inbox = BusInbox()
    async with (
        RealBus(A, inbox, None, reject_all_keys, CLOCK) as a,
        RealBus(B, BusInbox(), None, reject_all_keys, CLOCK) as b,
    ):
        a.set_peers({B: BusPeer("127.0.0.1", b.port)})
        with monkeypatch.context() as patch:
            patch.setattr(b, "_socket", refuse)
            with pytest.raises(Busy):
                b.set_peers({A: BusPeer("127.0.0.1", a.port)})
        b.set_peers({A: BusPeer("127.0.0.1", a.port)})
        monkeypatch.setattr(b, "_socket", refuse)
        b._reconnect(A, b._links[A], b"")
        await connect(inbox, b, A)


async def test_messages_of_one_tick_are_batched() -> None:
    inbox = BusInbox()
    async with (
        RealBus(A, inbox, None, reject_all_keys, CLOCK) as a,
        RealBus(B, BusInbox(), None, reject_all_keys, CLOCK) as b,
    ):
        a.set_peers({B: BusPeer("127.0.0.1", b.port)})
        b.set_peers({A: BusPeer("127.0.0.1", a.port)})
        await connect(inbox, b, A)
        sent, received, heard = b.packs_sent, a.packs_received, len(inbox.messages)
        for number in range(100):
            b.send(A, b"%d" % number)
            b.publish(b"p%d" % number)
        await inbox.until(lambda: len(inbox.messages) == heard + 200)
        assert b.packs_sent == sent + 1
        assert a.packs_received == received + 1
        expected = [message for n in range(100) for message in (b"%d" % n, b"p%d" % n)]
        assert [message for _, message in inbox.messages[heard:]] == expected  # in the order sent


async def test_large_batch_is_split_and_queue_overflow_is_dropped() -> None:
    inbox = BusInbox()
    async with (
        RealBus(A, inbox, None, reject_all_keys, CLOCK) as a,
        RealBus(B, BusInbox(), None, reject_all_keys, CLOCK) as b,
    ):
        a.set_peers({B: BusPeer("127.0.0.1", b.port)})
        b.set_peers({A: BusPeer("127.0.0.1", a.port)})
        await connect(inbox, b, A)
        heard = len(inbox.messages)
        for _ in range(5):
            b.send(A, bytes(BUS_PACK_BYTES_MAX // 2))
        await inbox.until(lambda: len(inbox.messages) == heard + 5)
        dropped = b.dropped
        for _ in range(80):
            b.send(A, bytes(BUS_PACK_BYTES_MAX // 2))
        assert b.dropped > dropped


async def test_unknown_key_is_rejected_and_logged_once(
    outside: RawSockets, caplog: pytest.LogCaptureFixture
) -> None:
    nodes_by_key: dict[bytes, NodeId] = {}
    inbox = BusInbox()
    with caplog.at_level(logging.WARNING):
        async with RealBus(A, inbox, SERVER, nodes_by_key.get, CLOCK) as bus:
            stranger = outside.dial(bus, CLIENT)
            stranger.send(pack_of(B, b"let me in"))
            await inbox.until(lambda: bus.refused >= 3)  # The client keeps retrying.
            assert not inbox.messages
            [line] = [record.getMessage() for record in caplog.records]
            assert CLIENT.public.decode() in line
            assert "127.0.0.1" in line
            nodes_by_key[CLIENT.public] = B
            await inbox.until(lambda: (B, b"let me in") in inbox.messages)


async def test_revoked_node_is_ignored_on_open_connection(
    outside: RawSockets, caplog: pytest.LogCaptureFixture
) -> None:
    nodes_by_key = {CLIENT.public: B}
    inbox = BusInbox()
    async with RealBus(A, inbox, SERVER, nodes_by_key.get, CLOCK) as bus:
        peer = outside.dial(bus, CLIENT)
        peer.send(pack_of(B, b"1"))
        await inbox.until(lambda: bool(inbox.messages))
        nodes_by_key.clear()
        peer.send(pack_of(B, b"2"))
        await inbox.until(lambda: bus.refused == 1)
        assert inbox.messages == [(B, b"1")]
    assert "from node 2" in caplog.text


async def test_node_cannot_impersonate_another(outside: RawSockets, caplog: pytest.LogCaptureFixture) -> None:
    inbox = BusInbox()
    async with RealBus(A, inbox, SERVER, {CLIENT.public: B}.get, CLOCK) as bus:
        outside.dial(bus, CLIENT).send(pack_of(NodeId(3), b"I am 3"))
        await inbox.until(lambda: bus.refused == 1)
        assert not inbox.messages
    assert "from node 3" in caplog.text


async def test_client_without_curve_is_ignored(outside: RawSockets) -> None:
    inbox = BusInbox()
    async with RealBus(A, inbox, SERVER, {CLIENT.public: B}.get, CLOCK) as bus:
        outside.dial(bus).send(pack_of(B, b"in the clear"))
        listed = outside.dial(bus, CLIENT)
        await inbox.until(lambda: bool(inbox.messages), lambda: listed.send(pack_of(B, b"in private")))
        assert {message for _, message in inbox.messages} == {b"in private"}


async def test_oversized_message_disconnects_only_its_sender(outside: RawSockets) -> None:
    nodes_by_key = {CLIENT.public: B}
    inbox = BusInbox()
    async with RealBus(A, inbox, SERVER, nodes_by_key.get, CLOCK) as bus:
        huge = outside.dial(bus, CLIENT)
        monitor = huge.get_monitor_socket(zmq.EVENT_DISCONNECTED)
        huge.send(bytes(10 * MiB))
        healthy = outside.dial(bus, CLIENT)
        await inbox.until(lambda: bool(inbox.messages), lambda: healthy.send(pack_of(B, b"small")))
        await inbox.until(lambda: bool(monitor.poll(0)))  # The bus disconnected the sender.
        assert {message for _, message in inbox.messages} == {b"small"}
        huge.disable_monitor()
        monitor.close()


@pytest.mark.parametrize("content", [b"", b"\x01", b"\xff" * 64, pack_of(B, b"abc")[:-1], b"\x02" + bytes(8)])
async def test_malformed_pack_is_rejected(
    outside: RawSockets, caplog: pytest.LogCaptureFixture, content: bytes
) -> None:
    inbox = BusInbox()
    async with RealBus(A, inbox, SERVER, {CLIENT.public: B}.get, CLOCK) as bus:
        peer = outside.dial(bus, CLIENT)
        peer.send(content)
        peer.send(pack_of(B, b"sound"))
        await inbox.until(lambda: bool(inbox.messages))
        assert inbox.messages == [(B, b"sound")]
        assert bus.refused == 1
    assert re.search(r"\bbus\b.*message|message.*\bbus\b", caplog.text)


async def test_a_message_of_several_frames_is_refused(
    outside: RawSockets, caplog: pytest.LogCaptureFixture
) -> None:
    inbox = BusInbox()
    async with RealBus(A, inbox, SERVER, {CLIENT.public: B}.get, CLOCK) as bus:
        peer = outside.dial(bus, CLIENT)
        peer.send_multipart([pack_of(B, b"one"), pack_of(B, b"two"), pack_of(B, b"three")])
        peer.send(pack_of(B, b"four"))
        await inbox.until(lambda: bool(inbox.messages))
        assert inbox.messages == [(B, b"four")]
        assert bus.refused == 1
    assert "frame" in caplog.text


async def test_a_plain_bus_listens_on_loopback_only() -> None:
    with pytest.raises(InvalidRequest, match="loopback"):
        async with RealBus(A, BusInbox(), None, reject_all_keys, CLOCK, host="0.0.0.0"):
            pass


async def test_invalid_peer_record_does_not_affect_other_peers(caplog: pytest.LogCaptureFixture) -> None:
    inbox = BusInbox()
    nodes_by_key = {SERVER.public: A, CLIENT.public: B}
    async with (
        RealBus(A, inbox, SERVER, nodes_by_key.get, CLOCK) as a,
        RealBus(B, BusInbox(), CLIENT, nodes_by_key.get, CLOCK) as b,
    ):
        b.set_peers(
            {
                NodeId(7): BusPeer("127.0.0.1", 1, b"not a key"),
                A: BusPeer("127.0.0.1", a.port, SERVER.public),
            }
        )
        await inbox.until(lambda: bool(inbox.messages), lambda: b.publish(b"hello"))
    assert "node 7" in caplog.text


class ManualBusClock(RealClock):
    """A clock whose monotonic time is set by the test."""

    at = 0.0

    def now(self) -> float:
        return self.at


async def test_reconnects_after_authentication_failure(outside: RawSockets) -> None:
    """A node in setup or another process on the port may reject us, and libzmq never retries."""
    inbox, clock = BusInbox(), ManualBusClock()
    zap = outside.socket(zmq.REP)
    zap.bind("inproc://zeromq.zap.01")
    foreign = outside.socket(zmq.PULL)
    foreign.setsockopt(zmq.CURVE_SERVER, 1)
    foreign.setsockopt(zmq.CURVE_SECRETKEY, SERVER.secret)
    foreign.setsockopt(zmq.ZAP_DOMAIN, b"other")
    port = foreign.bind_to_random_port("tcp://127.0.0.1")
    monitor = foreign.get_monitor_socket(zmq.EVENT_DISCONNECTED | zmq.EVENT_HANDSHAKE_FAILED_AUTH)
    nodes_by_key = {SERVER.public: A, CLIENT.public: B}
    async with RealBus(B, BusInbox(), CLIENT, nodes_by_key.get, clock) as b:
        b.set_peers({A: BusPeer("127.0.0.1", port, SERVER.public)})
        await inbox.until(lambda: bool(zap.poll(0)))
        request = zap.recv_multipart()
        zap.send_multipart([request[0], request[1], b"400", b"go away", b"", b""])
        await inbox.until(lambda: bool(monitor.poll(0)))
        foreign.disable_monitor()
        monitor.close()
        outside.context.destroy(linger=0)  # waits until the port is free
        async with RealBus(A, inbox, SERVER, nodes_by_key.get, CLOCK, port=port):
            clock.at = UNREACHED_SECONDS_MIN + 0.1
            await inbox.until(lambda: bool(inbox.messages), lambda: b.send(A, b"there you are"))


async def test_exception_in_block_propagates_and_closes_sockets() -> None:
    before = list_descriptors()
    with pytest.raises(InvalidRequest, match="ours"):
        async with RealBus(A, BusInbox(), SERVER, reject_all_keys, CLOCK):
            raise InvalidRequest("ours")
    with trio.move_on_after(0):
        async with RealBus(A, BusInbox(), SERVER, reject_all_keys, CLOCK):
            await trio.sleep_forever()
    assert list_descriptors() <= before


async def test_an_error_in_a_callback_ends_the_block(outside: RawSockets) -> None:
    def fail(_sender: NodeId, _message: bytes) -> None:
        raise ZeroDivisionError

    with pytest.RaisesGroup(ZeroDivisionError):
        async with RealBus(A, fail, SERVER, {CLIENT.public: B}.get, CLOCK) as bus:
            outside.dial(bus, CLIENT).send(pack_of(B, b"x"))
            await trio.sleep_forever()


@pytest.mark.parametrize("switched", [(), (A,), (A, B)])
async def test_rotating_peers_connect_with_either_key(switched: tuple[NodeId, ...]) -> None:
    old, new = ({node: BusKeys.generate() for node in (A, B)} for _ in range(2))
    owners = {keys[node].public: node for keys in (old, new) for node in (A, B)}
    held = old | {node: new[node] for node in switched}
    inbox_a, inbox_b = BusInbox(), BusInbox()
    async with (
        RealBus(A, inbox_a, held[A], owners.get, CLOCK) as a,
        RealBus(B, inbox_b, held[B], owners.get, CLOCK) as b,
    ):
        for bus, node, port in ((a, B, b.port), (b, A, a.port)):
            bus.set_peers({node: BusPeer("127.0.0.1", port, old[node].public, new[node].public)})
        await connect(inbox_a, b, A)
        await connect(inbox_b, a, B)


@pytest.mark.parametrize("secret", [b"", b"\xff" * 40], ids=["empty", "garbage"])
def test_damaged_key_file_is_named(secret: bytes) -> None:
    with pytest.raises(Corrupt, match=r"bus\.key"):
        BusKeys.from_secret(secret)
