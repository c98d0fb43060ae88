"""Wire encoding of RPC frames and bus messages.

A frame is little endian:

    offset size
         0    3  magic "bsl"
         3    1  version
         4    1  kind: 1 request, 2 response, 3 hello, 4 closing
         5    3  zero
         8    4  call ID: chosen by the client, echoed in the response; 0 refers to the connection
        12    4  header length
        16    4  payload length
        20    4  budget: the sender's remaining timeout in milliseconds; 0 in responses
        24    4  crc32c of the header
        28    4  crc32c of the 28 bytes before
        32       header: one message of `codec/messages.py`, MessagePack
                 payload: raw bytes, whose checksum is a field of the message

The prefix has its own checksum, so a corrupt length is rejected immediately instead of causing a wait for
bytes that never arrive.

A pulse is an `Ok` response with call ID 0. Its payload is a sequence of 4-byte numbers: the CRC-32C of the
rest, the period in milliseconds, the last call ID, flags (bit 0: moving), and the IDs of the advancing calls.

A bus message consists of a version (1 byte), the CRC-32C of the rest (4 bytes), and one MessagePack message.

Decoders raise `ProtocolViolation` for invalid input and `UnknownFormat` for another version.
"""

from __future__ import annotations

import struct
from typing import Final

import msgspec
from fastcrc import crc32

from blockstore.codec import messages
from blockstore.config import FRAME_HEADER_BYTES_MAX, FRAME_PAYLOAD_BYTES_MAX
from blockstore.error_codes import undecodable_message
from blockstore.errors import BlockStoreError, InvalidRequest, ProtocolViolation, UnknownFormat
from blockstore.ids import NodeId
from blockstore.runtime.interfaces import (
    CLOSING,
    HELLO,
    REQUEST,
    RESPONSE,
    Address,
    Buffer,
    FramePrefix,
    Message,
    Pulse,
)

FRAME_VERSION: Final = 1
BUS_VERSION: Final = 1
BUS_MESSAGE_BYTES_MAX: Final = FRAME_HEADER_BYTES_MAX
PREFIX_BYTES: Final = 32

_MAGIC: Final = int.from_bytes(b"bsl", "little")
_MAGIC_AND_VERSION: Final = _MAGIC | FRAME_VERSION << 24
# The prefix without its checksum. The zero padding is read as the high bytes of the kind.
_CHECKED: Final = struct.Struct("<IIIIIII")
_PREFIX: Final = struct.Struct("<IIIIIIII")
_U32: Final = struct.Struct("<I")
_BUS: Final = struct.Struct("<BI")
_CHECKED_BYTES: Final = _CHECKED.size
_KINDS: Final = frozenset((REQUEST, RESPONSE, HELLO, CLOSING))
_U32_MAX: Final = 0xFFFF_FFFF

assert _PREFIX.size == PREFIX_BYTES
assert FRAME_HEADER_BYTES_MAX <= _U32_MAX
assert FRAME_PAYLOAD_BYTES_MAX <= _U32_MAX

_iscsi = crc32.iscsi


class FrameWire:
    """Implements `runtime.interfaces.FrameCodec` over `messages.WireMessage`."""

    __slots__ = ("_decoder", "_encoder", "prefix_bytes")

    def __init__(self) -> None:
        self.prefix_bytes: int = PREFIX_BYTES
        self._encoder = msgspec.msgpack.Encoder()
        self._decoder: msgspec.msgpack.Decoder[Message] = msgspec.msgpack.Decoder(messages.WireMessage)

    def parse_prefix(self, buffer: Buffer, offset: int = 0) -> FramePrefix:
        """Parse the frame prefix at `offset`. The buffer must hold at least `prefix_bytes` from there."""
        magic, kind, call_id, header_bytes, payload_bytes, budget_ms, header_crc, crc = _PREFIX.unpack_from(
            buffer, offset
        )
        if magic != _MAGIC_AND_VERSION:
            raise _refuse_magic(magic)
        if crc != _iscsi(memoryview(buffer)[offset : offset + _CHECKED_BYTES]):
            raise ProtocolViolation("the peer sent a network frame whose prefix failed its checksum")
        if kind not in _KINDS:
            raise ProtocolViolation(f"the peer sent a network frame of unknown kind {kind}")
        if header_bytes > FRAME_HEADER_BYTES_MAX:
            raise ProtocolViolation(
                f"the peer sent a network frame that declares a header of {header_bytes} bytes, but the "
                f"limit is {FRAME_HEADER_BYTES_MAX}"
            )
        if payload_bytes > FRAME_PAYLOAD_BYTES_MAX:
            raise ProtocolViolation(
                f"the peer sent a network frame that declares a payload of {payload_bytes} bytes, but the "
                f"limit is {FRAME_PAYLOAD_BYTES_MAX}"
            )
        return FramePrefix(kind, call_id, header_bytes, payload_bytes, budget_ms, header_crc)

    def encode(self, kind: int, call_id: int, message: Message, payload_bytes: int, budget_ms: int) -> bytes:
        """Encode a frame's prefix and message header, without the payload."""
        try:
            header = self._encoder.encode(message)
        except (UnicodeEncodeError, OverflowError, TypeError) as error:
            # A lone surrogate, an integer over 64 bits, or a subclass of a built-in type.
            raise InvalidRequest(f"Cannot encode the request: {error}.") from error
        header_bytes = len(header)
        if header_bytes > FRAME_HEADER_BYTES_MAX or payload_bytes > FRAME_PAYLOAD_BYTES_MAX:
            raise InvalidRequest(
                f"The message is too large: it has {header_bytes} bytes of header and {payload_bytes} bytes "
                f"of payload. The limits are {FRAME_HEADER_BYTES_MAX} and {FRAME_PAYLOAD_BYTES_MAX}."
            )
        checked = _CHECKED.pack(
            _MAGIC_AND_VERSION, kind, call_id, header_bytes, payload_bytes, budget_ms, _iscsi(header)
        )
        return b"".join((checked, _U32.pack(_iscsi(checked)), header))

    def decode(self, prefix: FramePrefix, header: Buffer) -> Message:
        """Verify and decode the message in a frame's header."""
        if _iscsi(header) != prefix.header_crc:
            raise ProtocolViolation("the peer sent a network frame whose header failed its checksum")
        message = _decode(self._decoder, header)
        kind = prefix.kind
        if kind == HELLO:
            if type(message) is not messages.Hello:
                raise ProtocolViolation(
                    f"the peer sent a hello frame with an unexpected {type(message).__name__} message"
                )
        elif kind == CLOSING and type(message) is not messages.Failed:
            raise ProtocolViolation(
                f"the peer sent a closing frame with an unexpected {type(message).__name__} message"
            )
        return message

    def encode_pulse(self, pulse: Pulse) -> bytes:
        """Encode the complete frame of a pulse."""
        period_ms = min(round(pulse.seconds * 1000), _U32_MAX)
        body = b"".join(map(_U32.pack, (period_ms, pulse.last_call_id, pulse.is_moving, *pulse.advancing)))
        payload = _U32.pack(_iscsi(body)) + body
        return self.encode(RESPONSE, 0, messages.Ok(), len(payload), 0) + payload

    def decode_pulse(self, payload: Buffer) -> Pulse:
        """Verify and decode the payload of a pulse."""
        data = bytes(payload)
        if len(data) < 16 or len(data) % 4 or data[:4] != _U32.pack(_iscsi(data[4:])):
            raise ProtocolViolation("the peer sent a progress report that failed its checksum")
        period_ms, last_call_id, flags, *advancing = (number for (number,) in _U32.iter_unpack(data[4:]))
        return Pulse(period_ms / 1000, last_call_id, bool(flags & 1), advancing)

    def address_hello(self, hello: Message, address: Address) -> Message:
        """Return the hello message with the target's cluster and node filled in."""
        assert isinstance(hello, messages.Hello)
        return messages.Hello(hello.name, hello.release, address.cluster, NodeId(address.node))

    def hello_response(self, hello: Message) -> Message:
        """Return `Welcome` if the hello names a cluster or node, otherwise `Ok`."""
        is_addressed = isinstance(hello, messages.Hello) and (hello.cluster or hello.node)
        return messages.Welcome() if is_addressed else messages.Ok()

    def is_welcome(self, message: Message) -> bool:
        return type(message) is messages.Welcome

    def failed(self, error: BlockStoreError) -> Message:
        """Convert an error to a `Failed` message."""
        return messages.Failed.of(error)

    def error_of(self, message: Message) -> BlockStoreError | None:
        """Return the error in a `Failed` message, or None for any other message."""
        if type(message) is not messages.Failed:
            return None
        return message.to_error()


class BusWire:
    """The encoder and decoder for bus messages."""

    __slots__ = ("_decoder", "_encoder")

    def __init__(self) -> None:
        self._encoder = msgspec.msgpack.Encoder()
        self._decoder: msgspec.msgpack.Decoder[messages.BusMessage] = msgspec.msgpack.Decoder(
            messages.BusMessage
        )

    def encode_bus(self, message: messages.BusMessage) -> bytes:
        body = self._encoder.encode(message)
        if len(body) > BUS_MESSAGE_BYTES_MAX:
            raise InvalidRequest(
                f"Internal error: a message between nodes has {len(body)} bytes, but the limit is "
                f"{BUS_MESSAGE_BYTES_MAX}."
            )
        return _BUS.pack(BUS_VERSION, _iscsi(body)) + body

    def decode_bus(self, data: Buffer) -> messages.BusMessage:
        if len(data) < _BUS.size:
            raise ProtocolViolation(f"a message from another node is truncated at {len(data)} bytes")
        version, crc = _BUS.unpack_from(data)
        if version != BUS_VERSION:
            raise UnknownFormat("A message from another node", version, BUS_VERSION)
        body = memoryview(data)[_BUS.size :]
        if len(body) > BUS_MESSAGE_BYTES_MAX:
            raise ProtocolViolation(
                f"a message from another node has {len(body)} bytes, but the limit is {BUS_MESSAGE_BYTES_MAX}"
            )
        if _iscsi(body) != crc:
            raise ProtocolViolation("a message from another node failed its checksum")
        return _decode(self._decoder, body)


def _refuse_magic(magic: int) -> BlockStoreError:
    """Return the error for a frame with an unknown version or a foreign protocol."""
    if magic & 0xFF_FFFF == _MAGIC:
        return UnknownFormat("A network frame", magic >> 24, FRAME_VERSION)
    return ProtocolViolation(
        f"the peer does not use the blockstore protocol (its data begins with {_U32.pack(magic)!r})"
    )


def _decode[T](decoder: msgspec.msgpack.Decoder[T], body: Buffer) -> T:
    try:
        return decoder.decode(body)
    except (msgspec.MsgspecError, RecursionError, ValueError) as error:
        # A string that is not UTF-8 causes the ValueError.
        raise undecodable_message(error) from error
