"""The CSI messages and their encoding, compared with sources other than our own codec."""

from __future__ import annotations

import re
from enum import IntEnum
from pathlib import Path
from types import UnionType
from typing import Any, get_args, get_origin, get_type_hints

import pytest

from blockstore.errors import InvalidRequest
from blockstore.gateway.csi import messages as csi
from blockstore.gateway.csi.wire import Message, decode_message, encode_message

LINES = [line.split() for line in Path(__file__).with_name("csi_fields.txt").read_text().splitlines()]
FIELDS = {
    name: {field: (int(number), kind) for field, number, kind in (re.split("[=:]", item) for item in items)}
    for name, *items in LINES
    if name not in ("#", "enum", "service")
} | {
    "BoolValue": {"value": (1, "bool")},
    "Timestamp": {"seconds": (1, "int64"), "nanos": (2, "int32")},
}
SERVICES = {line[1]: line[2:] for line in LINES if line[0] == "service"}
ENUMS = {line[1]: line[2:] for line in LINES if line[0] == "enum"}
SCALARS = {str: {"string"}, bool: {"bool"}, int: {"int32", "int64", "Type", "Mode", "Unit"}}
CALLS = [value for value in vars(csi).values() if isinstance(value, csi.CsiCall)]
REGISTRATION_MESSAGES = {
    "GetInfo": ("InfoRequest", "PluginInfo"),
    "NotifyRegistrationStatus": ("RegistrationStatus", "RegistrationStatusResponse"),
}

# The reference implementation of Protocol Buffers encoded these three messages.
CREATE_REQUEST = bytes.fromhex(
    "0a02c3a912120880808080802010ffffffffffffffffff011a0c12061202726f12001a0208051a020a0022060a0161120162"
    "2a060a016b12017332070a050a037440733a00"
)
LIST_RESPONSE = bytes.fromhex("0a1d0a1b08ac0212037440731a0174220c0880f2d6ca061080cab5ee01280112016e")
NEGATIVE_INT32 = bytes.fromhex("08ffffffffffffffffff01")


def assert_matches(message_type: Any, name: str) -> None:
    for field, annotated in get_type_hints(message_type, include_extras=True).items():
        hint, number = get_args(annotated)
        if message_type is csi.EnumValue:
            [(expected_number, kind)] = FIELDS[name].values()
        else:
            expected_number, kind = FIELDS[name][field]
        assert (number, get_origin(hint) in (tuple, dict)) == (expected_number, kind[0] == "*"), (name, field)
        item, kind = get_args(hint)[0] if get_origin(hint) in (tuple, UnionType) else hint, kind.lstrip("*")
        if get_origin(hint) is dict:
            assert re.fullmatch(r"\w+Entry", kind), (name, field)
        elif item in SCALARS:
            assert kind in SCALARS[item], (name, field)
        else:
            assert_matches(item, f"{name}.{kind}" if f"{name}.{kind}" in FIELDS else kind)


@pytest.mark.parametrize("call", CALLS, ids=lambda call: call.name)
def test_fields_match_the_descriptors_of_the_kubelet(call: csi.CsiCall[Any, Any]) -> None:
    assert call.name in SERVICES[call.service]
    request, response = REGISTRATION_MESSAGES.get(call.name, (f"{call.name}Request", f"{call.name}Response"))
    assert_matches(call.request_type, request)
    assert_matches(call.response_type, response)


@pytest.mark.parametrize(
    ("enum", "name"),
    [
        (csi.AccessMode, "VolumeCapability.AccessMode"),
        (csi.PluginService, "PluginCapability.Service"),
        (csi.VolumeExpansion, "PluginCapability.VolumeExpansion"),
        (csi.ControllerRpc, "ControllerServiceCapability.RPC"),
        (csi.NodeRpc, "NodeServiceCapability.RPC"),
        (csi.UsageUnit, "VolumeUsage"),
    ],
)
def test_enums_match_the_descriptors_of_the_kubelet(enum: type[IntEnum], name: str) -> None:
    assert {f"{member.name}={member.value}" for member in enum} <= set(ENUMS[name])


def test_request_of_the_reference_implementation_is_decoded_without_its_secrets() -> None:
    assert decode_message(csi.CreateVolumeRequest, CREATE_REQUEST) == csi.CreateVolumeRequest(
        "é",
        csi.CapacityRange(1 << 40, -1),
        (
            csi.VolumeCapability(mount=csi.MountVolume(mount_flags=("ro", "")), access_mode=csi.EnumValue(5)),
            csi.VolumeCapability(block=Message()),
        ),
        {"a": "b"},
        csi.VolumeContentSource(csi.SnapshotSource("t@s")),
    )
    assert decode_message(csi.ListVolumesRequest, NEGATIVE_INT32).max_entries == -1


def test_messages_are_encoded_like_the_reference_implementation() -> None:
    snapshot = csi.CsiSnapshot(300, "t@s", "t", csi.Timestamp(1_767_225_600, 500_000_000), True)
    assert encode_message(csi.ListSnapshotsResponse((csi.SnapshotEntry(snapshot),), "n")) == LIST_RESPONSE
    assert encode_message(csi.ListVolumesRequest(-1)) == NEGATIVE_INT32


def test_unknown_fields_are_skipped_and_repetitions_merged() -> None:
    unknown = "7801" + "79" + "00" * 8 + "7a0100" + "7d" + "00" * 4
    data = bytes.fromhex(f"0a0161 12020801 {unknown} 0a0162 12021002")
    assert decode_message(csi.CreateVolumeRequest, data) == csi.CreateVolumeRequest(
        "b", csi.CapacityRange(1, 2)
    )


@pytest.mark.parametrize(
    "data",
    ["0a", "0a0261", "0a01ff", "0801", "0000", "7b", "7900", "80", "78" + "ff" * 9 + "02", "78" + "80" * 10],
)
def test_malformed_messages_are_refused(data: str) -> None:
    with pytest.raises(InvalidRequest):
        decode_message(csi.CreateVolumeRequest, bytes.fromhex(data))
