"""Peer messaging (the bus) over ZeroMQ, with one receiving socket and one sending socket per peer.

ZeroMQ provides reconnection, bounded queues and an I/O thread, so heartbeats go out while the loop is busy.
This module adds the safeguards.

CURVE encrypts each connection and authenticates both ends. `peer_of_key` authorizes a key during the
handshake (ZAP, RFC 27) and again for each message, so a removed node is cut off immediately even on open
connections. A plain bus has no keys and trusts the sender ID in a message, so it binds only to loopback.

A CURVE client must know the server's key in advance, but a peer that is rotating its key holds either of two.
A link to such a peer alternates between them while stalled, and adopts the key that the peer sends with.
Waiting for the peer to send is not enough, because two nodes that have both switched would wait forever.

Every queue is bounded in messages (high-water marks) and bytes (`maxmsgsize`). Only single-frame messages are
accepted. libzmq buffers a multipart message until its last frame, but only an authorized node can send one.
Nothing is queued for a disconnected peer (`IMMEDIATE`), so a restarted peer gets no stale messages.

libzmq gets only numeric addresses, because it would resolve a name in the thread that carries the messages
of all peers. A link looks its peer's name up while it cannot send, and keeps its address if that fails.

Message loss is normal, and is counted in `dropped` and `refused`.
"""

from __future__ import annotations

import ipaddress
import logging
import socket as sockets
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from types import TracebackType

import trio
import zmq
from zmq.utils import z85

from blockstore.config import BUS_HANDSHAKE_SECONDS_MAX, BUS_PACK_BYTES_MAX, BUS_PACKS_QUEUED_MAX
from blockstore.errors import AddressInUse, Busy, Corrupt, InvalidRequest, ProtocolViolation
from blockstore.ids import NodeId
from blockstore.runtime.interfaces import BusPeer, Clock, OnBusMessage
from blockstore.runtime.net.bus_pack import MESSAGE_BYTES_MAX, encode_packs, unpack
from blockstore.runtime.net.name_lookup import find_numeric
from blockstore.runtime.net.sockets import choose_address

log = logging.getLogger(__name__)

PeerOfKey = Callable[[bytes], NodeId | None]
"""Returns the node that the control plane lists for a CURVE public key (Z85), or None."""

RECONNECT_MS = 50
RECONNECT_MS_MAX = 500
CONNECT_TIMEOUT_MS = 1_000
UNACKNOWLEDGED_MS_MAX = 3_000
"""The time within which the kernel detects a link that died without a FIN, causing a reconnect.

ZMTP heartbeats are not used. libzmq aborts the process if it finds a PING among the messages held back by a
full queue after the connection broke (libzmq issue 4364), as happens after a partition.
"""

KEEPALIVE_IDLE_SECONDS, KEEPALIVE_SECONDS, KEEPALIVE_PROBES = 30, 1, 3
"""TCP keepalive frees dead links that have no unacknowledged data.

It is rare, because the number of links grows with the square of the nodes, and most of them are silent.
"""

UNREACHED_SECONDS_MIN, UNREACHED_SECONDS_MAX = 1.0, 5.0
"""The backoff range for replacing the socket of an unreachable peer. The interval doubles each time.

libzmq never reconnects after a permanent rejection. That occurs while a node is being set up, since the setup
listens on its port, and while it is down and another program has the port.
"""

LOOKUP_PAUSE_SECONDS = 0.5
"""The pause between two lookups of an unreachable peer's name."""

UNSENT_BYTES_MAX = BUS_PACK_BYTES_MAX * BUS_PACKS_QUEUED_MAX
"""The limit per peer and tick. More would not fit in the peer's queue."""

CURVE_BYTES = 64
"""An upper bound on encryption overhead. Command name, nonce and authenticator take 33 bytes (RFC 26)."""

MESSAGES_PER_TICK = 64
"""Messages received before yielding to other tasks."""

REFUSED_KEYS_REMEMBERED = 256
REFUSED_KEY_SILENCE_SECONDS = 60.0
"""A rejected node retries several times per second, so each key is logged only once per interval."""

_ZAP_ENDPOINT = "inproc://zeromq.zap.01"  # fixed by RFC 27
_ZAP_DOMAIN = b"blockstore"
_ZAP_FRAMES = 7


@dataclass(frozen=True, slots=True)
class BusKeys:
    """A CURVE key pair in Z85, 40 characters each."""

    public: bytes
    secret: bytes = field(repr=False)

    @classmethod
    def generate(cls) -> BusKeys:
        """Generate a new CURVE key pair."""
        return cls(*zmq.curve_keypair())

    @classmethod
    def from_secret(cls, secret: bytes) -> BusKeys:
        """Build the CURVE key pair by deriving the public key from `secret`."""
        try:
            return cls(zmq.curve_public(secret), secret)
        except (ValueError, zmq.ZMQError) as cause:
            error = Corrupt("The node's file bus.key", "it contains no valid key")
            error.next_step = "Restore it, or replace the node with `blockstore cluster join --replace`."
            raise error from cause


@dataclass(slots=True)
class _Link:
    """The outgoing connection to one peer."""

    peer: BusPeer
    address: str  # numeric, or "" until the peer's name has been resolved
    key: bytes  # the one of the peer's keys that the socket expects
    socket: zmq.Socket[bytes] | None  # None if the peer's address or key is unusable
    last_sent_at: float  # time of the last successful send, or of the socket's creation
    unsent: list[bytes]
    unsent_bytes: int = 0
    retry: float = UNREACHED_SECONDS_MIN
    is_looking_up: bool = False
    lookup_error: str = ""


class RealBus:
    """A ZeroMQ `Bus`, which is bound and served inside its `async with` block."""

    def __init__(
        self,
        me: NodeId,
        on_message: OnBusMessage,
        keys: BusKeys | None,
        peer_of_key: PeerOfKey,
        clock: Clock,
        *,
        host: str = "127.0.0.1",
        port: int = 0,
    ) -> None:
        """Create a bus. If `port` is 0, the attribute `port` holds the chosen port after binding."""
        self._me, self._on_message, self._keys, self._peer_of_key = me, on_message, keys, peer_of_key
        self._clock, self._host = clock, host
        self.port = port
        self.dropped = 0
        """Messages that could not be queued for their peer."""
        self.refused = 0
        """Messages and connections that were rejected."""
        self.packs_sent = 0
        self.packs_received = 0
        self._links: dict[NodeId, _Link] = {}
        self._unflushed: list[_Link] = []
        self._flusher: trio.lowlevel.Task | None = None  # parked, waiting for something to send
        self._refused_keys: dict[bytes, float] = {}

    async def __aenter__(self) -> RealBus:
        # a separate context, because each has only one ZAP endpoint
        self._context = zmq.Context(io_threads=1)
        self._bound: list[zmq.Socket[bytes]] = []
        try:
            zap = self._bind_zap() if self._keys is not None else None  # before any peer can connect
            receiving = self._bind_receiving()
        except BaseException:
            self._close_sockets()
            raise
        self._tasks = trio.open_nursery()
        self._nursery = await self._tasks.__aenter__()
        if zap is not None:
            self._nursery.start_soon(self._admit, zap)
        self._nursery.start_soon(self._receive, receiving)
        self._nursery.start_soon(self._flush)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._nursery.cancel_scope.cancel()
        try:
            # The block's own error is not handed to the nursery, which would wrap it in a group.
            await self._tasks.__aexit__(None, None, None)
        finally:
            self._close_sockets()

    # --- sending

    def send(self, to: NodeId, message: bytes) -> None:
        """Queue a message for one peer, or count it as dropped if the peer is unknown."""
        link = self._links.get(to)
        if link is None:
            self.dropped += 1
        else:
            self._enqueue((link,), message)

    def publish(self, message: bytes) -> None:
        """Queue a message for every peer."""
        self._enqueue(self._links.values(), message)

    def set_peers(self, peers: Mapping[NodeId, BusPeer]) -> None:
        """Connect to exactly these peers, excluding this node. Links that remain valid are kept."""
        for node, link in list(self._links.items()):
            peer = peers.get(node)
            if peer is not None and _leads_to(link, peer):
                link.peer = peer
            else:
                del self._links[node]
                self.dropped += len(link.unsent)
                link.unsent.clear()
                _close(link.socket)
        for node, peer in peers.items():
            if node != self._me and node not in self._links:
                address = peer.host if find_numeric(peer.host, 0) else ""
                socket = self._connect(node, address, peer.port, peer.public_key)
                self._links[node] = _Link(peer, address, peer.public_key, socket, self._clock.now(), [])

    def _enqueue(self, links: Iterable[_Link], message: bytes) -> None:
        """Queue a message on each link that has room, and wake the flush task."""
        for link in links:
            link.unsent_bytes += len(message)
            if len(message) > MESSAGE_BYTES_MAX or link.unsent_bytes > UNSENT_BYTES_MAX:
                link.unsent_bytes -= len(message)
                self.dropped += 1
                continue
            if not link.unsent:
                self._unflushed.append(link)
            link.unsent.append(message)
        if self._unflushed and self._flusher is not None:
            trio.lowlevel.reschedule(self._flusher)
            self._flusher = None

    async def _flush(self) -> None:
        """Send queued messages one tick after the first is queued, so that those of a tick are batched."""

        def abort(_: object) -> trio.lowlevel.Abort:
            self._flusher = None
            return trio.lowlevel.Abort.SUCCEEDED

        while True:
            if not self._unflushed:
                self._flusher = trio.lowlevel.current_task()
                await trio.lowlevel.wait_task_rescheduled(abort)
            links, self._unflushed = self._unflushed, []
            for link in links:
                messages, link.unsent, link.unsent_bytes = link.unsent, [], 0
                self._send_all(link, messages)

    def _send_all(self, link: _Link, messages: list[bytes]) -> None:
        """Send messages in packs, drop those that fail, and reconnect a stalled link."""
        now = self._clock.now()
        n_unsent = len(messages)
        for pack, count in encode_packs(self._me, messages):
            if link.socket is None or not _try_send(link.socket, pack):
                break
            link.last_sent_at = now
            self.packs_sent += 1
            n_unsent -= count
        self.dropped += n_unsent
        if n_unsent and link.address != link.peer.host and not link.is_looking_up:
            link.is_looking_up = True
            self._nursery.start_soon(self._look_up, link)
        if n_unsent and now - link.last_sent_at > link.retry:
            link.retry = min(2 * link.retry, UNREACHED_SECONDS_MAX)
            for node, candidate in self._links.items():
                if candidate is link:
                    self._reconnect(node, link, _other_key(link))

    async def _look_up(self, link: _Link) -> None:
        """Resolve the peer's name, and reconnect if its address has changed."""
        peer = link.peer
        try:
            address = await choose_address(peer.host, peer.port, link.address, CONNECT_TIMEOUT_MS / 1_000)
        except (OSError, RuntimeError) as error:  # RuntimeError: no thread can be started.
            if str(error) != link.lookup_error:
                log.warning("bus: cannot resolve %s: %s", peer.host, error)
            link.lookup_error = str(error)
        else:
            link.lookup_error = ""
            for node, candidate in self._links.items():  # The peer may have been removed meanwhile.
                if candidate is link and address != link.address:
                    link.address = address
                    self._reconnect(node, link, link.key)
        await trio.sleep(LOOKUP_PAUSE_SECONDS)
        link.is_looking_up = False

    def _reconnect(self, node: NodeId, link: _Link, key: bytes) -> None:
        """Replace a link's socket with one that expects the peer to own `key`."""
        link.last_sent_at = self._clock.now()
        try:
            socket = self._connect(node, link.address, link.peer.port, key)
        except Busy:
            return  # The old socket keeps trying until the next attempt.
        _close(link.socket)
        link.key, link.socket = key, socket

    # --- receiving

    async def _receive(self, receiving: zmq.Socket[bytes]) -> None:
        """Receive and dispatch message packs until cancelled."""
        edge = int(receiving.getsockopt(zmq.FD))
        while True:
            for _ in range(MESSAGES_PER_TICK):
                if not _has_message(receiving):
                    await trio.lowlevel.wait_readable(edge)
                    continue
                try:
                    frame = receiving.recv(zmq.DONTWAIT, copy=False)
                except zmq.Again:  # the sender has just disconnected
                    continue
                if frame.more:
                    while receiving.rcvmore:
                        receiving.recv(zmq.DONTWAIT, copy=False)
                    self._refuse("a message with more than one frame")
                else:
                    self._take(frame)
            await trio.lowlevel.checkpoint()

    def _take(self, frame: zmq.Frame) -> None:
        """Unpack a frame, verify its sender and pass its messages to the handler."""
        try:
            sender, messages = unpack(frame.bytes)
        except ProtocolViolation as violation:
            self._refuse(str(violation))
            return
        if self._keys is not None:
            key = str(frame.get("User-Id")).encode()  # set by the ZAP reply for this connection
            if self._peer_of_key(key) != sender:
                self._refuse(
                    f"a message that claims to be from node {sender} but was sent with the key {key.decode()}"
                )
                return
            link = self._links.get(sender)
            if link is not None and key != link.key and key == _other_key(link):
                self._reconnect(sender, link, key)
        elif sender not in self._links:
            self._refuse(f"a message from node {sender}, which is not a known peer")
            return
        self.packs_received += 1
        for message in messages:
            self._on_message(sender, message)

    def _refuse(self, description: str) -> None:
        """Count and log a rejected message."""
        self.refused += 1
        log.warning("bus: refused %s", description)

    async def _admit(self, zap: zmq.Socket[bytes]) -> None:
        """Serve libzmq's authentication (ZAP) requests."""
        edge = int(zap.getsockopt(zmq.FD))
        while True:
            if _has_message(zap):
                zap.send_multipart(self._zap_reply(zap.recv_multipart(zmq.DONTWAIT)))
                await trio.lowlevel.checkpoint()
            else:
                await trio.lowlevel.wait_readable(edge)

    def _zap_reply(self, request: list[bytes]) -> list[bytes]:
        """Build the ZeroMQ authentication reply, which accepts only known peers' keys."""
        version, request_id = request[0], request[1]
        if len(request) == _ZAP_FRAMES and request[5] == b"CURVE":
            address, key = request[3].decode("ascii", "replace"), z85.encode(request[6])
            if self._peer_of_key(key) is not None:
                return [version, request_id, b"200", b"", key, b""]
            self._refuse_key(key, address)
        # A 3xx status sends the client nothing and disconnects after HANDSHAKE_IVL. After a 4xx the client's
        # libzmq would never retry, but the key may belong to a new node that this one has not yet heard of.
        return [version, request_id, b"300", b"", b"", b""]

    def _refuse_key(self, key: bytes, address: str) -> None:
        """Count a rejected key and log it, with a rate limit per key."""
        self.refused += 1
        now = self._clock.now()
        logged_at = self._refused_keys.get(key)
        if logged_at is not None and now - logged_at < REFUSED_KEY_SILENCE_SECONDS:
            return
        self._refused_keys.pop(key, None)
        while len(self._refused_keys) >= REFUSED_KEYS_REMEMBERED:
            del self._refused_keys[next(iter(self._refused_keys))]  # evict the least recently logged key
        self._refused_keys[key] = now
        log.warning("bus: refused the unknown key %s from %s", key.decode(), address)

    # --- sockets

    def _socket(self, kind: int) -> zmq.Socket[bytes]:
        """Create a ZeroMQ socket with the bus's timeouts and size limits."""
        socket = self._context.socket(kind)
        socket.setsockopt(zmq.LINGER, 0)
        socket.setsockopt(zmq.HANDSHAKE_IVL, int(BUS_HANDSHAKE_SECONDS_MAX * 1_000))
        socket.setsockopt(zmq.SNDHWM, BUS_PACKS_QUEUED_MAX)
        socket.setsockopt(zmq.RCVHWM, BUS_PACKS_QUEUED_MAX)
        socket.setsockopt(zmq.MAXMSGSIZE, BUS_PACK_BYTES_MAX + CURVE_BYTES)
        return socket

    def _bind_zap(self) -> zmq.Socket[bytes]:
        """Bind and return the socket that receives ZeroMQ authentication (ZAP) requests."""
        zap = self._context.socket(zmq.REP)
        self._bound.append(zap)
        zap.setsockopt(zmq.LINGER, 0)
        zap.bind(_ZAP_ENDPOINT)
        return zap

    def _bind_receiving(self) -> zmq.Socket[bytes]:
        """Bind and return the socket that receives peers' messages, and record its port."""
        host = _resolve_numeric(self._host)
        if self._keys is None and not ipaddress.ip_address(host).is_loopback:
            raise InvalidRequest(
                "Without credentials, the node-to-node (bus) port can listen only on a loopback address, "
                f"not on {self._host}."
            )
        socket = self._socket(zmq.PULL)
        self._bound.append(socket)
        if self._keys is not None:
            socket.setsockopt(zmq.CURVE_SERVER, 1)
            socket.setsockopt(zmq.CURVE_SECRETKEY, self._keys.secret)
            socket.setsockopt(zmq.ZAP_DOMAIN, _ZAP_DOMAIN)
        socket.setsockopt(zmq.IPV6, ":" in host)
        _enable_keepalive(socket)
        _bind(socket, _endpoint(host, self.port or "*"))
        self.port = int(socket.getsockopt_string(zmq.LAST_ENDPOINT).rpartition(":")[2].rstrip("\0"))
        return socket

    def _connect(self, node: NodeId, address: str, port: int, key: bytes) -> zmq.Socket[bytes] | None:
        """Create the sending socket for a peer, or return None if it has no address or ZeroMQ rejects it.

        Raises:
            Busy: No socket can be created now, for example for lack of file descriptors.
        """
        if not address:
            return None
        try:
            socket = self._socket(zmq.PUSH)
        except zmq.ZMQError as error:
            raise Busy(f"no socket can be opened to node {node} ({error})") from error
        socket.setsockopt(zmq.IMMEDIATE, 1)
        socket.setsockopt(zmq.RECONNECT_IVL, RECONNECT_MS)
        socket.setsockopt(zmq.RECONNECT_IVL_MAX, RECONNECT_MS_MAX)
        socket.setsockopt(zmq.CONNECT_TIMEOUT, CONNECT_TIMEOUT_MS)
        _enable_keepalive(socket)
        socket.setsockopt(zmq.IPV6, ":" in address)
        try:
            if self._keys is not None:
                socket.setsockopt(zmq.CURVE_PUBLICKEY, self._keys.public)
                socket.setsockopt(zmq.CURVE_SECRETKEY, self._keys.secret)
                socket.setsockopt(zmq.CURVE_SERVERKEY, key)
            socket.connect(_endpoint(address, port))
        except zmq.ZMQError as error:
            # One invalid member record must not take down this node's bus.
            log.warning("bus: cannot connect to node %d at %s:%d: %s", node, address, port, error)
            socket.close()
            return None
        return socket

    def _close_sockets(self) -> None:
        for socket in self._bound:
            socket.close()
        for link in self._links.values():
            _close(link.socket)
        self._links.clear()
        self._context.term()


def _leads_to(link: _Link, peer: BusPeer) -> bool:
    """Return True if the link has the peer's address and expects one of its keys."""
    is_same_endpoint = (link.peer.host, link.peer.port) == (peer.host, peer.port)
    return is_same_endpoint and link.key in (peer.public_key, peer.next_key or peer.public_key)


def _other_key(link: _Link) -> bytes:
    """Return the peer's key that the link does not expect, or its only key."""
    peer = link.peer
    return peer.next_key if peer.next_key and link.key == peer.public_key else peer.public_key


# --- socket functions


def _try_send(socket: zmq.Socket[bytes], pack: bytes) -> bool:
    """Send without blocking. Return False if the peer is disconnected or its queue is full."""
    try:
        socket.send(pack, zmq.DONTWAIT)
    except zmq.Again:
        # libzmq processes its command mailbox only occasionally while sending. Reading EVENTS forces that,
        # and may reveal that the peer has connected or that the queue has drained.
        if not int(socket.getsockopt(zmq.EVENTS)) & zmq.POLLOUT:
            return False
        try:
            socket.send(pack, zmq.DONTWAIT)
        except zmq.Again:
            return False
    return True


def _has_message(socket: zmq.Socket[bytes]) -> bool:
    """Return True if a message is ready. Always check this before waiting on ZMQ_FD.

    That descriptor is edge-triggered, and any send, receive or read of EVENTS clears it.
    """
    return bool(int(socket.getsockopt(zmq.EVENTS)) & zmq.POLLIN)


def _enable_keepalive(socket: zmq.Socket[bytes]) -> None:
    socket.setsockopt(zmq.TCP_MAXRT, UNACKNOWLEDGED_MS_MAX)
    socket.setsockopt(zmq.TCP_KEEPALIVE, 1)
    socket.setsockopt(zmq.TCP_KEEPALIVE_IDLE, KEEPALIVE_IDLE_SECONDS)
    socket.setsockopt(zmq.TCP_KEEPALIVE_INTVL, KEEPALIVE_SECONDS)
    socket.setsockopt(zmq.TCP_KEEPALIVE_CNT, KEEPALIVE_PROBES)


def _bind(socket: zmq.Socket[bytes], endpoint: str) -> None:
    """Bind the socket, translating ZeroMQ errors into store errors."""
    try:
        socket.bind(endpoint)
    except zmq.ZMQError as error:
        if error.errno == zmq.EADDRINUSE:
            raise AddressInUse(endpoint) from error
        raise InvalidRequest(f"The bus cannot listen on {endpoint}: {error}.") from error


def _close(socket: zmq.Socket[bytes] | None) -> None:
    if socket is not None:
        socket.close()


def _endpoint(host: str, port: int | str) -> str:
    """Format a host and port as a ZeroMQ `tcp://` endpoint."""
    return f"tcp://[{host}]:{port}" if ":" in host else f"tcp://{host}:{port}"


def _resolve_numeric(host: str) -> str:
    """Resolve a host name, because ZeroMQ binds only to numeric addresses."""
    try:
        return str(
            sockets.getaddrinfo(host, None, type=sockets.SOCK_STREAM, flags=sockets.AI_PASSIVE)[0][4][0]
        )
    except OSError as error:
        raise InvalidRequest(f"The bus cannot listen on {host!r}: {error.strerror}.") from error
