"""Fuzz targets for the requests, IDs and records that the CSI driver reads."""

from __future__ import annotations

from functools import partial

from blockstore.codec.csi_record import CsiVolumeRecord, decode_csi_record, encode_csi_record
from blockstore.gateway.csi import exchange, messages
from blockstore.gateway.csi.errors import CsiError
from blockstore.gateway.csi.names import VolumeHandle, parse_handle
from blockstore.gateway.csi.node import parse_mount_table
from blockstore.gateway.csi.wire import Message, decode_message, encode_message
from tests.support.fuzz.decoder import FuzzTarget
from tests.support.fuzz.mutator import TEXT

_TOKENS = [
    b"\x00",
    b"\x08",
    b"\x0a",
    b"\x0b",
    b"\x12",
    b"\x1a",
    b"\x22",
    b"\x79",
    b"\x7d",
    b"\x80",
    b"\xff" * 9,
]
_CAPABILITY = messages.VolumeCapability(
    mount=messages.MountVolume("", ("noatime",), "1000"), access_mode=messages.EnumValue(5)
)
_CREATE = messages.CreateVolumeRequest(
    "pvc-1",
    messages.CapacityRange(1 << 40, -1),
    (_CAPABILITY, messages.VolumeCapability(block=Message())),
    {"policy": "ec(4,2)"},
    messages.VolumeContentSource(messages.SnapshotSource("a@b")),
)
_PUBLISH = messages.NodePublishVolumeRequest("a", "/stage", "/target", _CAPABILITY, True, {"a": "b"})


def _round_trip(message_type: type[Message], data: bytes) -> Message:
    message = decode_message(message_type, data)
    assert decode_message(message_type, encode_message(message)) == message
    return message


def _handle(data: bytes) -> VolumeHandle | None:
    text = data.decode(errors="replace")
    try:
        handle = parse_handle(text)
    except CsiError:
        return None
    assert str(handle) == text
    return handle


def _exchange(data: bytes) -> exchange.ExchangeMessage:
    message = exchange.decode_exchange_message(data)
    assert exchange.decode_exchange_message(exchange.encode_exchange_message(message)) == message
    return message


_EXCHANGED = [exchange.StagedMount("a" * 32, "images", "v3", False, "/stage", 51), exchange.Reply(1, 5, "no")]
_MOUNT_TABLE = b"90 29 0:51 / /a\\040b ro,nosuid shared:7 - fuse.blockstore images@v3 ro,user_id=0\n"

CSI = {
    "csi-exchange": FuzzTarget(
        _exchange, list(map(exchange.encode_exchange_message, _EXCHANGED)), None, TEXT
    ),
    "csi-mount-table": FuzzTarget(parse_mount_table, [_MOUNT_TABLE], None, TEXT),
    "csi-create": FuzzTarget(partial(_round_trip, type(_CREATE)), [encode_message(_CREATE)], None, _TOKENS),
    "csi-publish": FuzzTarget(
        partial(_round_trip, type(_PUBLISH)), [encode_message(_PUBLISH)], None, _TOKENS
    ),
    "csi-record": FuzzTarget(
        lambda data: decode_csi_record(CsiVolumeRecord, data, "volumes/a"),
        [encode_csi_record(CsiVolumeRecord(name="a", handle="a-0", capacity_bytes=1))],
        None,
        TEXT,
    ),
    "csi-handle": FuzzTarget(_handle, [b"images", b"images@v3"], None, TEXT),
}
