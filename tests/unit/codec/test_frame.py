"""Encoding of frames and bus messages, and rejection of invalid ones."""

from __future__ import annotations

import struct

import msgspec
import pytest
from fastcrc import crc32

from blockstore.codec.frame import FRAME_VERSION, PREFIX_BYTES, BusWire, FrameWire
from blockstore.codec.messages import (
    Failed,
    Hello,
    LeaseGranted,
    Ok,
    Ping,
    Put,
    RaftEnvelope,
    VolumeCall,
    Welcome,
)
from blockstore.config import FRAME_HEADER_BYTES_MAX, FRAME_PAYLOAD_BYTES_MAX
from blockstore.errors import BlockStoreError, InvalidRequest, NotOwner, ProtocolViolation, UnknownFormat
from blockstore.ids import NodeId, RequestId, SessionId, VolumeId
from blockstore.runtime.interfaces import CLOSING, HELLO, REQUEST, RESPONSE, Address, FramePrefix, Message

WIRE = FrameWire()


def parse(frame: bytes) -> tuple[FramePrefix, Message]:
    prefix = WIRE.parse_prefix(frame)
    return prefix, WIRE.decode(prefix, frame[PREFIX_BYTES : PREFIX_BYTES + prefix.header_bytes])


def prefix_of(
    kind: int = REQUEST,
    header_bytes: int = 2,
    payload_bytes: int = 0,
    magic: bytes = b"bsl",
    version: int = FRAME_VERSION,
) -> bytes:
    """Build a prefix independently, from the table in the codec's module docstring."""
    checked = struct.pack(
        "<3sBB3xIIIII", magic, version, kind, 7, header_bytes, payload_bytes, 1000, crc32.iscsi(b"hh")
    )
    return checked + struct.pack("<I", crc32.iscsi(checked))


def frame_of(header: bytes, kind: int = REQUEST) -> bytes:
    checked = struct.pack("<3sBB3xIIIII", b"bsl", 1, kind, 7, len(header), 0, 1000, crc32.iscsi(header))
    return checked + struct.pack("<I", crc32.iscsi(checked)) + header


def test_frame_layout_matches_documentation() -> None:
    frame = WIRE.encode(REQUEST, 7, Ping(), 5, 1000)
    header = msgspec.msgpack.encode([4])
    assert (
        frame
        == struct.pack("<3sBB3xIIIII", b"bsl", 1, 1, 7, len(header), 5, 1000, crc32.iscsi(header))
        + struct.pack("<I", crc32.iscsi(frame[:28]))
        + header
    )
    assert parse(frame) == (FramePrefix(REQUEST, 7, len(header), 5, 1000, crc32.iscsi(header)), Ping())


def test_a_prefix_is_found_at_an_offset_of_any_buffer() -> None:
    frame = WIRE.encode(RESPONSE, 9, Ok(), 0, 0)
    for buffer in (b"xyz" + frame, bytearray(b"xyz" + frame), memoryview(b"xyz" + frame)):
        assert WIRE.parse_prefix(buffer, 3).call_id == 9


def test_errors_cross_as_types_with_fields() -> None:
    error = NotOwner(3, 2, 17)
    _, message = parse(WIRE.encode(RESPONSE, 1, WIRE.failed(error), 0, 0))
    again = WIRE.error_of(message)
    assert type(again) is NotOwner
    assert again.fields == (3, 2, 17)
    assert WIRE.error_of(Ok()) is None


def test_addressed_hello_gets_welcome() -> None:
    hello = Hello("me", "1")
    assert WIRE.hello_response(hello) == Ok()
    addressed = WIRE.address_hello(hello, Address("host", 1, cluster="lab", node=2))
    assert addressed == Hello("me", "1", "lab", NodeId(2))
    assert WIRE.hello_response(addressed) == Welcome()
    assert [WIRE.is_welcome(answer) for answer in (Ok(), Welcome())] == [False, True]


@pytest.mark.parametrize(
    ("prefix", "words"),
    [
        (prefix_of(header_bytes=0xFFFF_FFFF), "header of 4294967295 bytes"),
        (prefix_of(header_bytes=FRAME_HEADER_BYTES_MAX + 1), "header of 1048577 bytes"),
        (prefix_of(payload_bytes=0xFFFF_FFFF), "payload of 4294967295 bytes"),
        (prefix_of(payload_bytes=FRAME_PAYLOAD_BYTES_MAX + 1), "payload of 8388609 bytes"),
        (prefix_of(kind=0), "kind 0"),
        (prefix_of(kind=5), "kind 5"),
        (b"GET / HTTP/1.1\r\nHost: localhost:7440\r\n\r\n", "b'GET '"),
        (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + bytes(40), r"x16\\x03\\x01\\x02"),
        (bytes(32), r"(\\x00){4}"),
    ],
)
def test_bad_prefix_is_rejected_with_reason(prefix: bytes, words: str) -> None:
    with pytest.raises(ProtocolViolation, match=words):
        WIRE.parse_prefix(prefix)


def test_another_version_is_refused_as_such() -> None:
    with pytest.raises(UnknownFormat, match="version 2"):
        WIRE.parse_prefix(prefix_of(version=2))


def test_maximum_lengths_are_accepted() -> None:
    prefix = WIRE.parse_prefix(
        prefix_of(header_bytes=FRAME_HEADER_BYTES_MAX, payload_bytes=FRAME_PAYLOAD_BYTES_MAX)
    )
    assert prefix.payload_bytes == FRAME_PAYLOAD_BYTES_MAX


@pytest.mark.parametrize("bit", range(8 * len(WIRE.encode(REQUEST, 1, Hello("me", "1"), 0, 1000))))
def test_every_flipped_bit_is_found(bit: int) -> None:
    damaged = bytearray(WIRE.encode(REQUEST, 1, Hello("me", "1"), 0, 1000))
    damaged[bit // 8] ^= 1 << bit % 8
    with pytest.raises((ProtocolViolation, UnknownFormat)):
        parse(bytes(damaged))


@pytest.mark.parametrize(
    "header",
    [
        b"",
        b"\x91\xcd\xff\xff",  # unknown tag
        b"\x91\x5a",  # a bus message's tag
        b"\x90",
        b"\xc0",
        b"\x81\x01\x02",
        b"\x91\x01\xc0",  # trailing bytes
        b"\x92\x0d\xdd\xff\xff\xff\xff",  # 2^32 ranges
        b"\xdd\xff\xff\xff\xff\x01",
        b"\x93\x03\xa2\xff\xfe\xa1x",  # not UTF-8
        b"\x93\x03\x01\x02",  # numbers for strings
        b"\x92\x01" + b"\x91" * 100_000,
        b"\x92\x0d" + b"\x91" * 100_000 + b"\xc0",
        b"\xdc\xff\xff" + b"\xc0" * 65_535,
        b"\xc4\xff",
    ],
    ids=lambda header: header[:12].hex(),
)
def test_a_header_that_is_no_message_is_refused(header: bytes) -> None:
    with pytest.raises(ProtocolViolation, match="none of ours"):
        parse(frame_of(header))


def test_unknown_trailing_fields_are_ignored() -> None:
    assert parse(frame_of(b"\x93\x01\x05\xa1x"))[1] == Ok()


def test_each_kind_carries_only_its_message() -> None:
    for kind in (HELLO, CLOSING):
        with pytest.raises(ProtocolViolation, match="Ping"):
            parse(WIRE.encode(kind, 0, Ping(), 0, 0))
    assert parse(WIRE.encode(HELLO, 0, Hello("a", "b"), 0, 0))[1] == Hello("a", "b")
    assert isinstance(parse(WIRE.encode(CLOSING, 0, WIRE.failed(NotOwner(1, 2, 3)), 0, 0))[1], Failed)


def test_oversized_frame_is_not_sent() -> None:
    call = VolumeCall(
        VolumeId(1), 1, RequestId(SessionId(1), 1), 0, Put(b"k" * FRAME_HEADER_BYTES_MAX, b"", 0, 0)
    )
    with pytest.raises(InvalidRequest, match=str(FRAME_HEADER_BYTES_MAX)):
        WIRE.encode(REQUEST, 1, call, 0, 1)
    with pytest.raises(InvalidRequest, match=str(FRAME_PAYLOAD_BYTES_MAX + 1)):
        WIRE.encode(REQUEST, 1, Ping(), FRAME_PAYLOAD_BYTES_MAX + 1, 1)


# --- bus


BUS = BusWire()


def test_bus_message_round_trips() -> None:
    for message in (LeaseGranted(1.5, 0.8, 3), RaftEnvelope(b"\x00" * 1000)):
        assert BUS.decode_bus(BUS.encode_bus(message)) == message


def test_bad_bus_message_is_rejected_with_reason() -> None:
    good = BUS.encode_bus(LeaseGranted(1.5, 0.8, 3))
    cases: list[tuple[bytes, type[BlockStoreError], str]] = [
        (b"", ProtocolViolation, "0 bytes"),
        (good[:4], ProtocolViolation, "4 bytes"),
        (good[:-1], ProtocolViolation, "checksum"),
        (good + b"x", ProtocolViolation, "checksum"),
        (b"\x02" + good[1:], UnknownFormat, "version 2"),
        (
            good[:1] + struct.pack("<I", crc32.iscsi(b"\x91\x01")) + b"\x91\x01",
            ProtocolViolation,
            "none of ours",
        ),
    ]
    for data, kind, words in cases:
        with pytest.raises(kind, match=words):
            BUS.decode_bus(data)


def test_an_oversized_bus_message_is_not_sent() -> None:
    with pytest.raises(InvalidRequest):
        BUS.encode_bus(RaftEnvelope(bytes(FRAME_HEADER_BYTES_MAX)))
