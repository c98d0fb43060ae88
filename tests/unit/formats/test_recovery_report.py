"""Golden bytes of recovery reports, version 1, and their documentation."""

from __future__ import annotations

import re

import pytest

from blockstore.codec.files import recovery_report
from blockstore.codec.files.control_record import NodeRecord
from blockstore.codec.files.recovery_report import (
    DiskRecoveryReport,
    NodeRecoveryReport,
    RecoveredNote,
    decode_recovery_report,
    encode_recovery_report,
)
from blockstore.errors import Corrupt, UnknownFormat
from blockstore.ids import ChunkId, DiskId, NodeId, VolumeId
from tests.support.paths import ROOT

PAGE = ROOT / "docs/formats/control.md"
FOUND = NodeRecoveryReport(
    "c1",
    NodeRecord(NodeId(2), 0, "h", 7440, 7441, "/u", "m", b"k", ("r1",), "ff"),
    (
        DiskRecoveryReport(
            DiskId(4),
            "/d",
            1 << 30,
            ((VolumeId(5), 6),),
            (RecoveredNote(ChunkId(VolumeId(5), 6, 7), 8, b"v", b""),),
            ("slot 1",),
        ),
    ),
    True,
    b"copy",
    1.5,
    "/d/control-copy",
)
GOLDEN = (
    "4253464f554e4400010000001614a7e7720000000000000097a26331dc0010020200a168cd1d10cd1d11a22f75a16dc4"
    "016b91a27231a26666a66163746976650000a0c2919804a22f64ce400000009192050691959305060708c40176c40000"
    "91a6736c6f742031a000c3c404636f7079cb3ff8000000000000af2f642f636f6e74726f6c2d636f7079"
)
WITHOUT_ENCRYPTION = (  # written before node records had `is_encrypted`
    "4253464f554e440001000000a9f2d9196f0000000000000097a263319f020200a168cd1d10cd1d11a22f75a16dc4016b"
    "91a27231a26666a66163746976650000a0919804a22f64ce400000009192050691959305060708c40176c4000091a673"
    "6c6f742031a000c3c404636f7079cb3ff8000000000000af2f642f636f6e74726f6c2d636f7079"
)
WITHOUT_GUARD = (  # written before notes had a guard
    "4253464f554e44000100000093cf23586e0000000000000097a263319f020200a168cd1d10cd1d11a22f75a16dc4016b"
    "91a27231a26666a66163746976650000a0919804a22f64ce400000009192050691949305060708c40176c40091a6736c"
    "6f742031a000c3c404636f7079cb3ff8000000000000af2f642f636f6e74726f6c2d636f7079"
)
WITHOUT_CLASS = (  # written before disks had a class
    "4253464f554e44000100000063c950c26c0000000000000097a263319f020200a168cd1d10cd1d11a22f75a16dc4016b"
    "91a27231a26666a66163746976650000a0919604a22f64ce400000009192050691949305060708c40176c40091a6736c"
    "6f742031c3c404636f7079cb3ff8000000000000af2f642f636f6e74726f6c2d636f7079"
)
WITHOUT_MACHINE = (  # written before node records had a machine
    "4253464f554e440001000000f62360266b0000000000000097a263319e020200a168cd1d10cd1d11a22f75a16dc4016b"
    "91a27231a26666a66163746976650000919604a22f64ce400000009192050691949305060708c40176c40091a6736c6f"
    "742031c3c404636f7079cb3ff8000000000000af2f642f636f6e74726f6c2d636f7079"
)
WITHOUT_AGE = (  # written before node records had a generation
    "4253464f554e440001000000c4e161696a0000000000000097a263319d020200a168cd1d10cd1d11a22f75a16dc4016b"
    "91a27231a26666a661637469766500919604a22f64ce400000009192050691949305060708c40176c40091a6736c6f74"
    "2031c3c404636f7079cb3ff8000000000000af2f642f636f6e74726f6c2d636f7079"
)
WITHOUT_LEVEL = (  # written before node records had a feature level
    "4253464f554e440001000000cbb2606a690000000000000097a263319c020200a168cd1d10cd1d11a22f75a16dc4016b"
    "91a27231a26666a6616374697665919604a22f64ce400000009192050691949305060708c40176c40091a6736c6f7420"
    "31c3c404636f7079cb3ff8000000000000af2f642f636f6e74726f6c2d636f7079"
)


def test_recovery_report_matches_golden_bytes() -> None:
    assert encode_recovery_report(FOUND).hex() == GOLDEN
    assert decode_recovery_report(bytes.fromhex(GOLDEN), "here") == FOUND
    assert decode_recovery_report(bytes.fromhex(WITHOUT_ENCRYPTION), "here") == FOUND
    assert decode_recovery_report(bytes.fromhex(WITHOUT_GUARD), "here") == FOUND
    assert decode_recovery_report(bytes.fromhex(WITHOUT_CLASS), "here") == FOUND
    assert decode_recovery_report(bytes.fromhex(WITHOUT_MACHINE), "here") == FOUND
    assert decode_recovery_report(bytes.fromhex(WITHOUT_AGE), "here") == FOUND
    assert decode_recovery_report(bytes.fromhex(WITHOUT_LEVEL), "here") == FOUND


def test_no_changed_byte_goes_unnoticed() -> None:
    for at in range(len(GOLDEN) // 2):
        content = bytearray.fromhex(GOLDEN)
        content[at] ^= 1
        with pytest.raises((Corrupt, UnknownFormat)):
            decode_recovery_report(bytes(content), "here")


def test_the_page_names_every_field() -> None:
    page = PAGE.read_text()
    assert f"Findings, version {recovery_report.VERSION}" in page
    for kind in (NodeRecoveryReport, DiskRecoveryReport, RecoveredNote):
        [row] = re.findall(rf"^\| {kind.__name__} \| (.*) \|$", page, re.MULTILINE)
        for field in kind.__struct_fields__:
            assert field in row, f"{kind.__name__}.{field}"
