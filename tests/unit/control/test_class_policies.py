"""Disk classes in policies, group tables, rebalancing and recovery."""

from __future__ import annotations

import random

import pytest

from blockstore.admin.stored_policy import pin_stored_domain
from blockstore.codec.files.superblock import Superblock, decode_superblock, encode_superblock
from blockstore.control.recovery import recover
from blockstore.control.state.group_table import choose_policy, tables_due, topology_of
from blockstore.control.state.views import volume_views
from blockstore.control.transactions.decommission import replace_disk
from blockstore.control.transactions.disk_classes import change_class
from blockstore.errors import InvalidRequest
from blockstore.ids import DiskId, GiB
from blockstore.placement.balance import DiskLoad
from blockstore.placement.policy import Policy
from blockstore.volume.chunks.class_rules import ClassRules
from blockstore.volume.chunks.open_groups import groups_for_new_chunk
from blockstore.volume.chunks.rebalance import plan_round
from tests.unit.control.cluster_state import ControlStateHarness
from tests.unit.control.test_recovery import copy_of, nodes, recovered_views, with_disk
from tests.unit.volume.test_repair import chunk, table

COLD = "replicated(3,class=hdd)"


def set_class(cluster: ControlStateHarness, disk: int, name: str) -> None:
    cluster.apply(change_class(cluster.views, disk=DiskId(disk), name=name, request=cluster.requests.next()))


def cluster_with(n_plain: int, n_hdd: int, zones: str = "") -> ControlStateHarness:
    """Return a cluster with one disk per node. The last `n_hdd` disks have the class hdd."""
    cluster = ControlStateHarness(n_plain + n_hdd, 1, tuple((zone,) for zone in zones))
    for disk in range(n_plain + 1, n_plain + n_hdd + 1):
        set_class(cluster, disk, "hdd")
    return cluster


def members(cluster: ControlStateHarness, text: str) -> set[int]:
    usable = [disk.disk for disk in cluster.views.disks()]
    groups = groups_for_new_chunk(cluster.views, Policy.parse(text), usable)
    return {disk for group in groups for disk in group}


@pytest.mark.parametrize(
    ("text", "canonical"),
    [
        ("EC(4, 2, class=HDD)", "ec(4,2,class=hdd)"),
        ("ec(4,2,class=hdd,domain=zone)", "ec(4,2,domain=zone,class=hdd)"),
        ("replicated(3,class=default)", "replicated(3)"),
        (pin_stored_domain("replicated(3,class=domain)", 3), "replicated(3,class=domain)"),
    ],
)
def test_canonical_text(text: str, canonical: str) -> None:
    assert Policy.parse(text).text == canonical


@pytest.mark.parametrize(
    "option", ["class=", "class=7k", "class=a/b", "class=a,class=b", "class=" + "a" * 33]
)
def test_invalid_class_is_refused(option: str) -> None:
    with pytest.raises(InvalidRequest):
        Policy.parse(f"ec(4,2,{option})")


def test_groups_stay_within_their_class() -> None:
    cluster = cluster_with(3, 4)
    cluster.create("cold", COLD)
    assert members(cluster, COLD) == {4, 5, 6, 7}
    assert members(cluster, Policy.parse(COLD).journal_policy().text) == {1, 2, 3}


def test_relabeled_disk_gets_no_chunks_from_an_outdated_table() -> None:
    cluster = cluster_with(3, 4)
    cluster.create("cold", COLD)
    set_class(cluster, 7, "default")
    assert members(cluster, COLD) == {0, 4, 5, 6}
    assert set(tables_due(cluster.views)) == {COLD, "replicated(3)"}


@pytest.mark.parametrize(
    ("n_plain", "n_hdd", "text", "cause"),
    [
        (4, 2, COLD, "of class hdd"),
        (2, 4, COLD, "journal"),
        (2, 4, "replicated(3)", "without a class"),
        (3, 3, "replicated(3,class=hhd)", "of class hhd.*: default, hdd"),
        (0, 3, "", "without a class"),
    ],
)
def test_policy_with_too_few_disks_is_refused(n_plain: int, n_hdd: int, text: str, cause: str) -> None:
    with pytest.raises(InvalidRequest, match=cause):
        choose_policy(cluster_with(n_plain, n_hdd).views, text)


@pytest.mark.parametrize(("zones", "domain"), [("xyzxyz", "zone"), ("xxyxyz", "node"), ("xyzxxy", "node")])
def test_default_domain_fits_both_classes(zones: str, domain: str) -> None:
    chosen = choose_policy(cluster_with(3, 3, zones).views, COLD, prefer_zones=True)
    assert Policy.parse(chosen).domain == domain


@pytest.mark.parametrize(("disk", "name"), [(1, "hdd"), (4, "default")])
def test_disk_that_a_volume_needs_keeps_its_class(disk: int, name: str) -> None:
    cluster = cluster_with(3, 3)
    cluster.create("cold", COLD)
    with pytest.raises(InvalidRequest, match="'cold'"):
        set_class(cluster, disk, name)


def test_clients_see_the_class() -> None:
    cluster = cluster_with(3, 3)
    cluster.create("cold", COLD)
    assert [view.policy for view in volume_views(cluster.views)] == [COLD]


def test_replacement_keeps_the_class() -> None:
    cluster = cluster_with(1, 1)
    cluster.apply(
        replace_disk(cluster.views, disk=DiskId(2), capacity=GiB, request=cluster.requests.next())[0]
    )
    assert {disk.disk: disk.disk_class for disk in cluster.views.disks()} == {1: "", 3: "hdd"}


def test_rebalancing_compares_disks_within_a_class() -> None:
    def can_move(n_plain: int) -> bool:
        disks = {disk.disk: disk for disk in topology_of(cluster_with(n_plain, 4 - n_plain).views).disks}
        loads = {number: DiskLoad(disk, GiB // 2 * (number < 4)) for number, disk in disks.items()}
        return plan_round(table(c1=(1, 2, 3)), disks, loads, (), random.Random(1)).is_possible

    assert (can_move(4), can_move(3)) == (True, False)


@pytest.mark.parametrize(
    ("disks", "is_optional", "classes"),
    [
        ((4, 5, 6), False, ("hdd",)),
        ((1, 2, 4), True, ("hdd",)),
        ((1, 2, 4), False, ("hdd", "")),
        ((1, 2), False, ("", "hdd")),
    ],
)
def test_repair_targets(disks: tuple[int, ...], is_optional: bool, classes: tuple[str, ...]) -> None:
    rules = ClassRules.of(Policy.parse(COLD), topology_of(cluster_with(3, 3).views))
    entry = table(c1=disks).find(chunk(1))
    assert rules is not None
    assert entry is not None
    assert rules.target_classes(entry, is_optional=is_optional) == classes


def test_superblock_keeps_the_class() -> None:
    block = decode_superblock(encode_superblock(Superblock(DiskId(1), "c" * 255, "h" * 32, 7)), "here")
    assert (block.cluster, block.disk_class, block.class_revision) == ("c" * 255, "h" * 32, 7)


def test_recovery_takes_the_newer_class() -> None:
    source = cluster_with(1, 1)
    revision = source.views.revision
    changed, outdated, joined = nodes(copy_of(source))
    surveyed = [
        with_disk(changed, disk_class="nvme", class_revision=revision + 1),
        with_disk(outdated, disk_class="old", class_revision=revision - 1),
        with_disk(joined, disk_class="tape"),
    ]
    views = recovered_views(recover(surveyed, source.nodes))
    assert [disk.disk_class for disk in views.disks()] == ["nvme", "hdd", "tape"]
