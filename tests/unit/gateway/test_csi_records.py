"""The stored form and the keys of the CSI controller's records, which later releases must still find."""

from __future__ import annotations

import pytest

from blockstore.codec.csi_record import (
    CsiRecord,
    CsiSnapshotRecord,
    CsiVolumeRecord,
    decode_csi_record,
    encode_csi_record,
)
from blockstore.gateway.csi.controller_rules import stem_of_name

COMMON = b'{"version":1,"name":"a","handle":"b","state":"ready","volume":7,'


@pytest.mark.parametrize(
    ("record_type", "fields"),
    [
        (
            CsiVolumeRecord,
            b'"capacity_bytes":1,"policy":"c","durability":"d","source_snapshot":"e","source_volume":"f",'
            b'"source_policy":"g"}',
        ),
        (CsiSnapshotRecord, b'"sequence":2,"size_bytes":3}'),
    ],
)
def test_fields_are_pinned(record_type: type[CsiRecord], fields: bytes) -> None:
    assert encode_csi_record(decode_csi_record(record_type, COMMON + fields, "key")) == COMMON + fields


def test_stems_are_pinned() -> None:
    assert stem_of_name("x" * 46) == "x" * 46
    assert stem_of_name("A") == "csi-559aead08264d5795d3909718cdd05abd49572e8"
