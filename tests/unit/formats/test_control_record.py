"""Golden bytes of control records, version 1, and docs/formats/control.md."""

from __future__ import annotations

import re

import pytest

from blockstore.codec.feature_level import LEVEL, LEVEL_MIN, LEVELS
from blockstore.codec.files import control_record
from blockstore.codec.files.control_record import (
    SNAPSHOT_HEADER_BYTES,
    AuthorityRecord,
    ClusterRecord,
    ControlRecord,
    CounterRecord,
    CredentialRecord,
    DiskRecord,
    JournalChunk,
    MuteRecord,
    NameRecord,
    NodeRecord,
    PolicyRecord,
    SnapshotContent,
    SnapshotItem,
    Transaction,
    UnconfirmedSeal,
    VolumeRecord,
    decode_command,
    decode_record,
    decode_snapshot,
    encode_command,
    encode_record,
    encode_snapshot,
)
from blockstore.codec.messages import Compare
from blockstore.ids import ChunkId, DiskId, NodeId, RequestId, SessionId, VolumeId
from tests.support.paths import ROOT

PAGE = ROOT / "docs" / "formats" / "control.md"

RECORDS: list[tuple[ControlRecord, str]] = [
    (
        ClusterRecord("c1", "lab", 1.5, "tls", b"key"),
        "019601a26331a36c6162cb3ff8000000000000a3746c73c4036b6579",
    ),
    (
        NodeRecord(NodeId(2), 3, "h", 7440, 7441, "/u", "m", b"k", ("r1", "h1"), "ff", "active", 1, 4, "x"),
        "01dc0010020203a168cd1d10cd1d11a22f75a16dc4016b92a27231a26831a26666a66163746976650104a178c2",
    ),
    (DiskRecord(DiskId(4), NodeId(2), 1 << 30, "active", True, "f", "m", 2, True, "h"),
     "019b030402ce40000000a6616374697665c3a166a16d02c3a168"),
    (
        PolicyRecord("ec(2,1)", ((DiskId(1), DiskId(2), DiskId(3)),), 9),
        "019404a7656328322c31299193010203" + "09",
    ),
    (
        VolumeRecord(
            VolumeId(5), "photos", "bucket", "ec(2,1)", 6, NodeId(2), b"r",
            (JournalChunk(ChunkId(VolumeId(5), 6, 1), (DiskId(1), DiskId(2)), -1),), 2.0, 9,
            (UnconfirmedSeal(ChunkId(VolumeId(5), 4, 1), DiskId(3), 7, 8),), 2,
        ),
        "019d0505a670686f746f73a66275636b6574a7656328322c31290602c40172919393050601920102ffcb400000000000000009"
        "91949305040103070802",
    ),
    (NameRecord(VolumeId(5)), "01920605"),
    (AuthorityRecord("PEM"), "01920ba350454d"),
    (
        CredentialRecord("root", "admin", "ff", revoked=True),
        "019a07a4726f6f74a561646d696ea26666c390a0cb00000000000000000090",
    ),
    (
        CredentialRecord("k", "s3:read", "s3:f", False, ("b",)),
        "019a07a16ba773333a72656164a473333a66c291a162a0cb00000000000000000090",
    ),
    (
        CredentialRecord("j", "join", "ff", False, (), "ee", 2.0, NodeId(4), ("dd",)),
        "019a07a16aa46a6f696ea26666c290a26565cb40000000000000000491a26464",
    ),
    (CounterRecord(7), "01920807"),
    (
        MuteRecord("node-down", "3", "root", 2.0, 1.0),
        "01961ea96e6f64652d646f776ea133a4726f6f74cb4000000000000000cb3ff0000000000000",
    ),
]  # fmt: skip
COMMAND = Transaction(RequestId(SessionId(1), 2), (Compare("a", 3),), (("b", b"x"),), ("c",))
SNAPSHOT = SnapshotContent(3, (SnapshotItem("a", b"x", 2),), ((RequestId(SessionId(1), 2), 3),))


@pytest.mark.parametrize(("record", "golden"), RECORDS, ids=lambda value: type(value).__name__)
def test_records_of_version_1(record: ControlRecord, golden: str) -> None:
    assert encode_record(record).hex() == golden
    assert decode_record(bytes.fromhex(golden), type(record), "key") == record


def test_node_record_from_before_encryption_is_plain() -> None:
    old = "019f020203a168cd1d10cd1d11a22f75a16dc4016b92a27231a26831a26666a66163746976650104a178"
    assert decode_record(bytes.fromhex(old), NodeRecord, "key") == RECORDS[1][0]


def test_a_cluster_record_from_before_grants_were_signed_is_read() -> None:
    old = bytes.fromhex("019501a26331a36c6162cb3ff8000000000000a3746c73")
    assert decode_record(old, ClusterRecord, "cluster") == ClusterRecord("c1", "lab", 1.5, "tls", b"")


def test_a_credential_record_from_before_there_were_access_keys_is_read() -> None:
    old = bytes.fromhex("019507a4726f6f74a561646d696ea26666c3")
    assert decode_record(old, CredentialRecord, "key") == CredentialRecord("root", "admin", "ff", True, ())


def test_a_credential_record_from_before_the_role_join_is_read() -> None:
    old = bytes.fromhex("019607a16ba773333a72656164a473333a66c291a162")
    assert decode_record(old, CredentialRecord, "k") == CredentialRecord(
        "k", "s3:read", "s3:f", False, ("b",)
    )


def test_a_node_record_from_before_there_were_levels_is_read() -> None:
    old = "019c020203a168cd1d10cd1d11a22f75a16dc4016b92a27231a26831a26666a6616374697665"
    node = decode_record(bytes.fromhex(old), NodeRecord, "node")
    assert (node.node, node.state, node.level) == (2, "active", 0)


def test_node_record_without_generation_is_read() -> None:
    old = "019d020203a168cd1d10cd1d11a22f75a16dc4016b92a27231a26831a26666a661637469766501"
    node = decode_record(bytes.fromhex(old), NodeRecord, "node")
    assert (node.node, node.level, node.age) == (2, 1, 0)


def test_node_record_without_machine_is_read() -> None:
    old = "019e020203a168cd1d10cd1d11a22f75a16dc4016b92a27231a26831a26666a66163746976650104"
    node = decode_record(bytes.fromhex(old), NodeRecord, "node")
    assert (node.node, node.age, node.machine) == (2, 4, "")


def test_join_credential_for_one_node_is_read() -> None:
    old = bytes.fromhex("019907a16aa46a6f696ea26666c290a26565cb400000000000000004")
    expected = CredentialRecord("j", "join", "ff", False, (), "ee", 2.0, NodeId(4))
    assert decode_record(old, CredentialRecord, "j") == expected


def test_a_disk_record_from_before_copies_were_noticed_is_read() -> None:
    disk = decode_record(bytes.fromhex("0195030402ce40000000a6616374697665"), DiskRecord, "disk")
    assert (disk.disk, disk.state, disk.is_copy) == (4, "active", False)


def test_the_page_lists_every_level() -> None:
    rows = re.findall(r"^\| (\d+) \| ([^|]*) \|$", PAGE.read_text().partition("## Levels")[2], re.MULTILINE)
    listed = {int(level): description for level, description in rows[: LEVEL + 1]}
    assert list(listed) == list(range(LEVEL + 1))
    assert {level: description for level, description in listed.items() if level > LEVEL_MIN} == LEVELS


def test_a_volume_record_from_before_there_were_targets_is_read() -> None:
    old = (
        "019a0505a670686f746f73a66275636b6574a7656328322c31290602c40172919393050601920102ffcb4000000000000000"
    )
    volume = decode_record(bytes.fromhex(old), VolumeRecord, "volume")
    assert (volume.name, volume.created, volume.target) == ("photos", 2.0, 0)


def test_a_volume_record_from_before_unconfirmed_seals_is_read() -> None:
    old = "019b0505a670686f746f73a66275636b6574a7656328322c3129"
    old += "0602c40172919393050601920102ffcb400000000000000009"
    volume = decode_record(bytes.fromhex(old), VolumeRecord, "volume")
    assert (volume.name, volume.target, volume.unconfirmed, volume.policy_origin) == ("photos", 9, (), 0)


def test_a_command_of_version_1() -> None:
    golden = "0195329201029192a1610391" + "92a162c4017891a163"
    assert encode_command(COMMAND).hex() == golden
    assert decode_command(bytes.fromhex(golden)) == COMMAND


def test_a_snapshot_of_version_1() -> None:
    body = "9303" + "9193a161c4017802" + "919292010203"
    encoded = encode_snapshot(SNAPSHOT)
    assert encoded[SNAPSHOT_HEADER_BYTES:].hex() == body
    assert encoded[:12] == b"BSCTRL1\0\x01\0\0\0"
    assert decode_snapshot(encoded) == SNAPSHOT


def test_the_page_names_every_record_with_its_tag_and_fields() -> None:
    rows = dict(re.findall(r"^\| (\d+) \| (\w*(?:Record|Transaction)) \|", PAGE.read_text(), re.MULTILINE))
    tagged = {
        str(kind.__struct_config__.tag): kind
        for kind in vars(control_record).values()
        if isinstance(kind, type)
        and issubclass(kind, control_record._Record)
        and kind.__struct_config__.tag is not None
    }
    assert rows == {tag: kind.__name__ for tag, kind in tagged.items()}
    for kind in tagged.values():
        [row] = re.findall(rf"^\| \d+ \| {kind.__name__} \| .*? \| (.*) \|$", PAGE.read_text(), re.MULTILINE)
        for field in kind.__struct_fields__:
            assert field in row, f"{kind.__name__}.{field} is not on the page"
    assert f"{SNAPSHOT_HEADER_BYTES} bytes before the body" in PAGE.read_text()
