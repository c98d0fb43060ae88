from __future__ import annotations

import pytest
from msgspec.structs import replace

from blockstore.codec.feature_level import LEVEL, LEVEL_MIN
from blockstore.codec.files.control_record import CredentialRecord, Transaction, encode_record
from blockstore.control.assignment import with_owner
from blockstore.control.capacities import DiskSpace
from blockstore.control.state.group_table import table_transaction, tables_due
from blockstore.control.state.views import node_key
from blockstore.control.transactions import commands, credentials
from blockstore.errors import AlreadyExists, BlockStoreError, InvalidRequest, NotFound, TransactionConflict
from blockstore.ids import DiskId, GiB, NodeId, VolumeId
from tests.unit.control.cluster_state import ControlStateHarness, fingerprint, listening
from tests.unit.mentions import mentions, numbers_in

# --- volumes


def test_new_volume_has_owner_epoch_and_table() -> None:
    cluster = ControlStateHarness(4)
    cluster.create("photos")
    volume = cluster.views.volume_by_name("photos")
    assert volume is not None
    assert (volume.volume, volume.epoch, volume.owner, volume.kind) == (VolumeId(1), 1, NodeId(1), "bucket")
    assert (volume.policy, volume.journal, volume.root) == ("replicated(3)", (), None)
    policy = cluster.views.policy("replicated(3)")
    assert policy is not None
    assert len(policy.groups) == 27  # 20 for each of 4 disks, 3 disks to a group
    assert all(len(set(group)) == 3 for group in policy.groups)


def test_ids_of_volumes_are_never_used_again() -> None:
    cluster = ControlStateHarness(1)
    cluster.create("a")
    cluster.apply(commands.delete_volume(cluster.views, name="a", request=cluster.requests.next()))
    assert cluster.views.volumes() == ()
    cluster.create("a")
    assert [volume.volume for volume in cluster.views.volumes()] == [2]


def test_exist_ok_accepts_the_same_and_nothing_else() -> None:
    cluster = ControlStateHarness(3)
    cluster.create("photos", "replicated(2)")
    revision = cluster.views.revision
    cluster.create("photos", "replicated(2)", exist_ok=True)
    cluster.create("photos", "", exist_ok=True)
    assert cluster.views.revision == revision
    with pytest.raises(AlreadyExists, match="bucket 'photos'"):
        cluster.create("photos", "replicated(2)")
    with pytest.raises(AlreadyExists, match=r"replicated\(2\).*replicated\(3\)"):
        cluster.create("photos", "replicated(3)", exist_ok=True)
    with pytest.raises(AlreadyExists, match=r"bucket 'photos'.*block device"):
        cluster.create("photos", exist_ok=True, kind="block")


def test_target_chooses_policy_and_survives_failover() -> None:
    cluster = ControlStateHarness(7)
    cluster.create("photos", target=9)
    volume = cluster.views.volume_by_name("photos")
    assert volume is not None
    assert (volume.policy, volume.target) == ("ec(4,2)", 9)
    assert cluster.views.policy("ec(4,2)") is not None
    moved = with_owner(volume, NodeId(2))
    assert (moved.target, moved.epoch, moved.owner) == (9, 2, NodeId(2))
    cluster.create("photos", target=9, exist_ok=True)
    cluster.create("photos", "ec(4,2)", exist_ok=True)
    with pytest.raises(AlreadyExists, match=r"9 nines.*8 nines"):
        cluster.create("photos", target=8, exist_ok=True)
    cluster.create("plain")
    with pytest.raises(AlreadyExists, match=r"\bno\b.*target.*1 nine"):
        cluster.create("plain", target=1, exist_ok=True)


def test_invalid_target_creates_nothing() -> None:
    cluster = ControlStateHarness(2)
    with pytest.raises(InvalidRequest, match=r"2 nodes.*30 nines"):
        cluster.create("photos", target=30)
    with pytest.raises(InvalidRequest, match=r"policy.*target"):
        cluster.create("photos", "replicated(2)", target=1)
    with pytest.raises(InvalidRequest, match=r"99.*-1"):
        cluster.create("photos", target=-1)
    assert cluster.views.volumes() == ()


@pytest.mark.parametrize("name", ["", ".", "..", "-a", "A", "a/b", "a b", "ä", "a\n", "a" * 64, "a\0"])
def test_invalid_name_is_refused(name: str) -> None:
    with pytest.raises(InvalidRequest, match="name"):
        ControlStateHarness(1).create(name)


@pytest.mark.parametrize("name", ["a", "7", "a.b_c-d", "a" * 63])
def test_valid_name_is_accepted(name: str) -> None:
    ControlStateHarness(1).create(name)


def test_concurrent_creations_conflict() -> None:
    cluster = ControlStateHarness(1)
    late = commands.create_volume(
        cluster.views, cluster.nodes, name="late", kind="bucket", policy="", exist_ok=False, created=0.0,
        request=cluster.requests.next(),
    )  # fmt: skip
    cluster.create("early")
    with pytest.raises(TransactionConflict):
        cluster.apply(late)


def test_deleting_missing_volume_raises_not_found() -> None:
    cluster = ControlStateHarness(1)
    with pytest.raises(NotFound, match="volume 'x'"):
        commands.delete_volume(cluster.views, name="x", request=cluster.requests.next())


def test_reused_name_is_protected_by_expected_id() -> None:
    cluster = ControlStateHarness(1)
    cluster.create("a")
    cluster.apply(commands.delete_volume(cluster.views, name="a", request=cluster.requests.next()))
    cluster.create("a")
    for change in (commands.delete_volume, commands.flatten_volume):
        with pytest.raises(NotFound, match=r"'a'.*another"):
            change(cluster.views, name="a", request=cluster.requests.next(), expected=VolumeId(1))
    late = commands.delete_volume(
        cluster.views, name="a", request=cluster.requests.next(), expected=VolumeId(2)
    )
    cluster.apply(late)
    assert cluster.views.volumes() == ()


# --- policies


@pytest.mark.parametrize(
    ("n_nodes", "n_disks", "policy"),
    [
        (1, 1, "replicated(1,domain=disk)"),
        (1, 3, "replicated(3,domain=disk)"),
        (2, 2, "replicated(2)"),
        (9, 1, "replicated(3)"),
    ],
)
def test_default_policy_has_up_to_three_replicas(n_nodes: int, n_disks: int, policy: str) -> None:
    cluster = ControlStateHarness(n_nodes, n_disks)
    cluster.create("v")
    assert cluster.views.volumes()[0].policy == policy


def test_the_default_policy_spreads_over_zones_where_there_are_enough() -> None:
    cluster = ControlStateHarness(6, zones=tuple((room,) for room in "aabbcc"))
    cluster.create("v")
    policy = cluster.views.policy("replicated(3,domain=zone)")
    assert policy is not None
    assert all(len({(disk + 1) // 2 for disk in group}) == 3 for group in policy.groups)


def test_impossible_policy_error_suggests_alternative() -> None:
    with pytest.raises(InvalidRequest) as caught:
        ControlStateHarness(2).create("v", "ec(4,2)")
    assert str(caught.value) == mentions("ec(4,2)", "nodes", "replicated(2)")
    assert numbers_in(str(caught.value)) == [4, 2, 6, 2, 2]
    with pytest.raises(InvalidRequest, match=r"\b3 \D*disks"):
        ControlStateHarness(1).create("v", "replicated(3)")


def test_implicit_domain_matches_single_node_volume() -> None:
    cluster = ControlStateHarness(1, n_disks=3)
    cluster.create("v", "ec(2,1)")
    cluster.join(2)
    cluster.create("v", "ec(2,1)", exist_ok=True)
    with pytest.raises(AlreadyExists):
        cluster.create("v", "ec(2,1,domain=node)", exist_ok=True)


def test_table_rebuild_keeps_member_positions() -> None:
    cluster = ControlStateHarness(3)
    cluster.create("v", "replicated(2)")
    assert tables_due(cluster.views) == ()
    before = cluster.views.policies()[0].groups
    cluster.join(4)
    assert tables_due(cluster.views) == ("replicated(2)",)
    cluster.apply(table_transaction(cluster.views, "replicated(2)", cluster.requests.next()))
    assert tables_due(cluster.views) == ()
    after = cluster.views.policies()[0].groups
    assert any(DiskId(4) in group for group in after)
    for old, new in zip(before, after, strict=False):
        assert all(new.index(disk) == old.index(disk) for disk in set(old) & set(new))


# --- nodes


def test_a_node_joins_with_its_disks() -> None:
    cluster = ControlStateHarness(1, n_disks=2)
    cluster.join(2, n_disks=2, started=False)
    node = cluster.views.node(NodeId(2))
    assert node is not None
    assert (node.incarnation, node.fingerprint) == (0, fingerprint(2))
    assert [disk.disk for disk in cluster.views.disks_of(NodeId(2))] == [3, 4]
    assert commands.find_joined(cluster.views, listening(2), fingerprint(2)) == node


def test_duplicate_join_is_refused() -> None:
    cluster = ControlStateHarness(2)
    with pytest.raises(AlreadyExists, match=r"certificate.*node 2"):
        cluster.join(2)
    with pytest.raises(AlreadyExists, match=r"127.0.0.1:7002.*node 2"):
        commands.join_node(
            cluster.views, listening=listening(2), zone=(), fingerprint=fingerprint(9), disk_bytes=(GiB,),
            request=cluster.requests.next(),
        )  # fmt: skip


@pytest.mark.parametrize(
    ("zone", "mark", "disk_bytes"),
    [
        (("a/b",), fingerprint(9), (GiB,)),
        (("a",) * 4, fingerprint(9), (GiB,)),
        ((), "", (GiB,)),
        ((), fingerprint(9), ()),
        ((), fingerprint(9), (0,)),
    ],
)
def test_a_malformed_join_is_refused(zone: tuple[str, ...], mark: str, disk_bytes: tuple[int, ...]) -> None:
    cluster = ControlStateHarness(1)
    with pytest.raises(InvalidRequest):
        commands.join_node(
            cluster.views, listening=listening(9), zone=zone, fingerprint=mark, disk_bytes=disk_bytes,
            request=cluster.requests.next(),
        )  # fmt: skip


def test_start_records_incarnation_and_address() -> None:
    cluster = ControlStateHarness(2)
    start = commands.record_node_start(
        cluster.views, node=NodeId(1), listening=listening(5), capacities={DiskId(1): DiskSpace(0, 5 * GiB)},
        request=cluster.requests.next(),
    )  # fmt: skip
    cluster.apply(start)
    node, disk = cluster.views.node(NodeId(1)), cluster.views.disk(DiskId(1))
    assert node is not None
    assert (node.incarnation, node.port, node.fingerprint) == (2, 7005, fingerprint(1))
    assert disk is not None
    assert disk.capacity == 5 * GiB


def test_the_common_level_is_that_of_the_oldest_member_but_at_least_the_minimum() -> None:
    cluster = ControlStateHarness()
    assert cluster.views.common_level() == LEVEL_MIN
    cluster.join(1, started=False)
    cluster.join(2, started=False)  # As if through a release that ignores the feature level.
    assert cluster.views.common_level() == LEVEL_MIN
    cluster.start(1)
    assert [node.level for node in cluster.views.nodes()] == [LEVEL, 0]
    assert cluster.views.common_level() == LEVEL_MIN
    cluster.start(2)
    assert cluster.views.common_level() == LEVEL


def test_dropped_feature_level_is_reported_again() -> None:
    cluster = ControlStateHarness(1)
    cluster.start(1)
    assert commands.update_level(cluster.views, node=NodeId(1), request=cluster.requests.next()) is None
    record = cluster.views.node(NodeId(1))
    assert record is not None
    older = replace(record, zone=("b",), level=0)  # what an older release writes reads like this
    cluster.apply(Transaction(cluster.requests.next(), (), ((node_key(NodeId(1)), encode_record(older)),)))
    assert cluster.views.common_level() == LEVEL_MIN
    cluster.apply(commands.update_level(cluster.views, node=NodeId(1), request=cluster.requests.next()))
    assert cluster.views.node(NodeId(1)) == replace(record, zone=("b",))
    assert commands.update_level(cluster.views, node=NodeId(9), request=cluster.requests.next()) is None


# --- credentials


def credential(cluster: ControlStateHarness, name: str, role: str, number: int) -> None:
    cluster.apply(
        credentials.create_credential(
            cluster.views,
            name=name,
            role=role,
            fingerprint=fingerprint(number),
            request=cluster.requests.next(),
        )
    )


def revoke(cluster: ControlStateHarness, name: str) -> None:
    cluster.apply(credentials.revoke_credential(cluster.views, name=name, request=cluster.requests.next()))


def test_a_credential_is_listed_and_revoked() -> None:
    cluster = ControlStateHarness(1)
    credential(cluster, "root", "admin", 100)
    credential(cluster, "loader", "read", 101)
    revoke(cluster, "loader")
    assert cluster.views.credential("loader") == CredentialRecord(
        "loader", "read", fingerprint(101), revoked=True
    )
    assert (
        credentials.revoke_credential(cluster.views, name="loader", request=cluster.requests.next()) is None
    )
    credential(cluster, "loader", "write", 102)
    assert cluster.views.credential_by_fingerprint(fingerprint(101)) is None


def test_the_last_admin_is_not_revoked() -> None:
    cluster = ControlStateHarness(1)
    credential(cluster, "root", "admin", 100)
    with pytest.raises(InvalidRequest, match="last admin"):
        revoke(cluster, "root")
    credential(cluster, "second", "admin", 101)
    revoke(cluster, "root")
    with pytest.raises(InvalidRequest, match="last admin"):
        revoke(cluster, "second")


def test_admins_cannot_revoke_each_other_concurrently() -> None:
    cluster = ControlStateHarness(1)
    credential(cluster, "a", "admin", 100)
    credential(cluster, "b", "admin", 101)
    late = credentials.revoke_credential(cluster.views, name="a", request=cluster.requests.next())
    revoke(cluster, "b")
    with pytest.raises(TransactionConflict):
        cluster.apply(late)


@pytest.mark.parametrize(
    ("name", "role", "number", "error"),
    [
        ("root", "admin", 101, AlreadyExists),
        ("other", "admin", 100, AlreadyExists),
        ("other", "admin", 1, AlreadyExists),  # the node's
        ("other", "king", 101, InvalidRequest),
        ("No", "admin", 101, InvalidRequest),
    ],
)
def test_a_wrong_credential_is_refused(
    name: str, role: str, number: int, error: type[BlockStoreError]
) -> None:
    cluster = ControlStateHarness(1)
    credential(cluster, "root", "admin", 100)
    with pytest.raises(error):
        credential(cluster, name, role, number)
