"""Fuzz targets for RPC frames and bus messages."""

from __future__ import annotations

import socket
from collections.abc import Callable
from typing import cast

from blockstore import errors
from blockstore.codec.checksum import crc32c
from blockstore.codec.files import raft_messages
from blockstore.codec.frame import PREFIX_BYTES, BusWire, FrameWire
from blockstore.codec.grant import grant_token, is_granted
from blockstore.codec.messages import BusMessage, Failed, WireMessage
from blockstore.errors import BlockStoreError
from blockstore.ids import ChunkId, NodeId, VolumeId
from blockstore.runtime.buffers import BufferPool
from blockstore.runtime.interfaces import REQUEST, RESPONSE, FramePrefix, Message, Payload, Pulse
from blockstore.runtime.net import bus_pack
from blockstore.runtime.net.frame_reader import FrameReader
from tests.support.fuzz.decoder import FuzzTarget, corpus_rng, u32
from tests.support.fuzz.values import encoded, values_of

_wire, _bus = FrameWire(), BusWire()


def _frame() -> FuzzTarget:
    def decode(data: bytes) -> object:
        if len(data) < PREFIX_BYTES:
            return None  # the product would wait for more bytes
        prefix = _wire.parse_prefix(data)
        header = data[PREFIX_BYTES : PREFIX_BYTES + prefix.header_bytes]
        if len(header) < prefix.header_bytes:
            return None
        error = _wire.error_of(message := _wire.decode(prefix, header))
        return message if error is None else str(error)

    def reseal(data: bytearray) -> None:
        if len(data) >= PREFIX_BYTES:
            header = bytes(data[PREFIX_BYTES:])
            data[12:16] = u32(len(header))
            data[24:28] = u32(crc32c(header))
            data[28:32] = u32(crc32c(bytes(data[:28])))

    return FuzzTarget(decode, _frames(), reseal)


def _frames() -> list[bytes]:
    messages = values_of(WireMessage, corpus_rng("frame"), 2)
    messages += [
        Failed(kind.__name__, fields)
        for kind in errors._error_classes(BlockStoreError).values()
        for fields in ((), ("a",), (1, 2, 3), ("what", 1, 2, 3))
    ]
    return [
        _wire.encode(REQUEST if n % 2 else RESPONSE, n, message, 0, n) for n, message in enumerate(messages)
    ]


class _Stream:
    """A fake socket that returns the data in pieces."""

    def __init__(self, data: bytes) -> None:
        self._left = memoryview(data)

    def recv_into(self, into: memoryview) -> int:
        piece = self._left[: min(into.nbytes, _PIECE_BYTES)]
        into[: piece.nbytes] = piece
        self._left = self._left[piece.nbytes :]
        return piece.nbytes

    def recvmsg_into(self, views: tuple[memoryview, ...]) -> tuple[int]:
        return (sum(map(self.recv_into, views)),)


_PIECE_BYTES = 20_000


def _frame_stream() -> FuzzTarget:
    """Return the target for streams of frames. One corpus entry has a payload that is received directly."""
    pool = BufferPool()

    def decode(data: bytes) -> object:
        frames = list[object]()

        def on_frame(prefix: FramePrefix, message: Message, payload: Payload) -> None:
            frames.append(message)
            payload.release()

        inbox = FrameReader(_wire, pool, on_frame)
        stream = cast(socket.socket, _Stream(data))
        try:
            while inbox.receive(stream):
                inbox.parse()
        finally:
            inbox.drop()
        return frames or None

    def reseal(data: bytearray) -> None:
        """Recompute the checksums of the first frame only."""
        if len(data) >= PREFIX_BYTES:
            end = PREFIX_BYTES + int.from_bytes(data[12:16], "little")
            data[24:28] = u32(crc32c(bytes(data[PREFIX_BYTES:end])))
            data[28:32] = u32(crc32c(bytes(data[:28])))

    frames = _frames()
    long = _wire.encode(RESPONSE, 7, Failed("Busy", ()), 20_000, 0) + bytes(20_000)
    pairs = [first + second for first, second in zip(frames[::9], frames[4::9], strict=False)]
    return FuzzTarget(decode, [*pairs, long + frames[0]], reseal)


def _pulse() -> FuzzTarget:
    def reseal(data: bytearray) -> None:
        data[:4] = u32(crc32c(bytes(data[4:])))

    frames = [_wire.encode_pulse(Pulse(0.25, 9, bool(n), range(n))) for n in (0, 1, 5)]
    payloads = [frame[-_wire.parse_prefix(frame).payload_bytes :] for frame in frames]
    return FuzzTarget(_wire.decode_pulse, payloads, reseal)


def _bus_message() -> FuzzTarget:
    def reseal(data: bytearray) -> None:
        data[:5] = b"\x01" + u32(crc32c(bytes(data[5:])))

    return FuzzTarget(
        _bus.decode_bus,
        [_bus.encode_bus(message) for message in values_of(BusMessage, corpus_rng("bus"), 6)],
        reseal,
    )


def _bus_pack() -> FuzzTarget:
    corpus = [
        pack
        for messages in ([b"one"], [b"", b"two", bytes(300)], [b"x"] * 9)
        for pack, _ in bus_pack.encode_packs(NodeId(3), messages)
    ]
    return FuzzTarget(bus_pack.unpack, corpus)


def _raft_message() -> FuzzTarget:
    rng = corpus_rng("raft")
    members = raft_messages.encode_members(raft_messages.Members((NodeId(1), NodeId(2)), (NodeId(3),)))
    entries = tuple(
        raft_messages.LogEntry(5 + n, 2, raft_messages.MEMBERS if n == 1 else raft_messages.COMMAND, members)
        for n in range(3)
    )
    corpus = encoded(
        [message for message in values_of(raft_messages.RaftMessage, rng, 3) if message.term >= 0]
    )
    corpus = [content for content in corpus if _is_decodable(raft_messages.decode_message, content)]
    corpus += encoded([raft_messages.AppendEntries(3, 1, 4, 2, 4, entries)] * 6)
    return FuzzTarget(raft_messages.decode_message, corpus)


def _is_decodable(decode: Callable[[bytes], object], content: bytes) -> bool:
    """Return True if `content` decodes. Values generated from annotations can be invalid."""
    try:
        decode(content)
    except BlockStoreError:
        return False
    return True


def _members() -> FuzzTarget:
    members = [
        raft_messages.Members((NodeId(1),)),
        raft_messages.Members((NodeId(1), NodeId(2), NodeId(3)), (NodeId(4), NodeId(70_000))),
    ]
    return FuzzTarget(
        raft_messages.decode_members, [raft_messages.encode_members(membership) for membership in members]
    )


def _grant() -> FuzzTarget:
    def decode(data: bytes) -> object:
        volume, epoch, number = (
            int.from_bytes(data[at : at + 9], "little", signed=True) for at in (0, 9, 18)
        )
        chunk = ChunkId(VolumeId(volume), epoch, number)
        return is_granted(_GRANT_KEY, chunk, data[27:59].hex(), data[59:]) or None

    chunk = ChunkId(VolumeId(1), 2, 3)
    numbers = b"".join(number.to_bytes(9, "little") for number in chunk)
    holder = bytes(range(32))
    return FuzzTarget(decode, [numbers + holder + grant_token(_GRANT_KEY, chunk, holder.hex())])


_GRANT_KEY = bytes(32)


WIRE = {
    "frame": _frame(),
    "lane": _frame_stream(),
    "pulse": _pulse(),
    "bus": _bus_message(),
    "bus-pack": _bus_pack(),
    "raft-message": _raft_message(),
    "raft-members": _members(),
    "grant": _grant(),
}
