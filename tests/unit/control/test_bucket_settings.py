"""Bucket settings in the control plane: races with deletion, retries, roles, limits and recovery."""

from __future__ import annotations

import pytest
import trio
from trio.testing import MockClock

from blockstore.codec.files.control_record import CloneBase, CloneRecord, Transaction
from blockstore.codec.messages import (
    SETTING_BYTES_MAX,
    SETTING_NAMES,
    BucketSettingView,
    DeleteVolume,
    FetchAuditTrail,
    FetchBucketSettings,
    SetBucketSetting,
)
from blockstore.control.recovery import recover
from blockstore.control.state.views import Views, clone_key
from blockstore.control.transactions import bucket_settings, commands
from blockstore.errors import BlockStoreError, InvalidRequest, NotFound, PermissionDenied, TransactionConflict
from blockstore.ids import VolumeId
from blockstore.runtime.interfaces import Peer
from tests.unit.control import test_recovery as recovery
from tests.unit.control.cluster_state import ControlStateHarness
from tests.unit.control.sim_cluster import refused, sim_cluster
from tests.unit.control.test_recovered_state import put

PHOTOS, OTHER = VolumeId(1), VolumeId(2)


@pytest.fixture
def cluster() -> ControlStateHarness:
    return recovery.cluster("photos", "other")


def change(
    cluster: ControlStateHarness, name: str, value: str | None, bucket: str = "photos"
) -> Transaction | None:
    volume = PHOTOS if bucket == "photos" else OTHER
    message = SetBucketSetting(bucket, volume, name, value, cluster.requests.next())
    return bucket_settings.set_setting(cluster.views, message)


def delete_photos(cluster: ControlStateHarness) -> Transaction:
    return commands.delete_volume(cluster.views, name="photos", request=cluster.requests.next())


def stored_keys(views: Views) -> list[str]:
    return [key for key, _ in views.state.prefixed("setting/")]


@pytest.mark.parametrize("has_clone", [False, True])
def test_deletion_removes_settings_that_it_has_not_seen(cluster, has_clone: bool) -> None:
    if has_clone:
        put(cluster, clone_key(OTHER), CloneRecord(OTHER, "photos", "s", (CloneBase(PHOTOS, 9),)))
    deletion = delete_photos(cluster)
    for name in SETTING_NAMES:
        cluster.apply(change(cluster, name, "{}"))
    cluster.apply(change(cluster, "tags", "{}", "other"))
    cluster.apply(deletion)
    assert stored_keys(cluster.views) == ["setting/00000002/tags"]
    with pytest.raises(NotFound):
        change(cluster, "policy", "{}")


def test_a_change_that_loses_to_the_deletion_reaches_no_bucket(cluster) -> None:
    late = change(cluster, "policy", "{}")
    cluster.apply(delete_photos(cluster))
    cluster.create("photos")
    with pytest.raises(TransactionConflict):
        cluster.apply(late)
    with pytest.raises(NotFound):
        change(cluster, "policy", "{}")
    with pytest.raises(NotFound):
        bucket_settings.get_settings(cluster.views, "photos", PHOTOS)
    assert not stored_keys(cluster.views)


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize(
    "pair",
    [
        (("policy", "{}"), ("public-access-block", '{"BlockPublicPolicy":true}')),
        (("acl", '"public-read"'), ("public-access-block", "undecodable")),
        (("acl", '"public-read"'), ("ownership", '{"ownership":"BucketOwnerEnforced"}')),
    ],
)
def test_public_access_and_its_block_exclude_each_other_in_a_race(cluster, pair, order: int) -> None:
    winner, loser = pair[::order]
    late = change(cluster, *loser)
    cluster.apply(change(cluster, *winner))
    with pytest.raises(TransactionConflict):
        cluster.apply(late)
    with pytest.raises(InvalidRequest):
        change(cluster, *loser)


def test_a_full_store_accepts_only_changes_that_do_not_grow(cluster, monkeypatch) -> None:
    monkeypatch.setattr(bucket_settings, "TOTAL_BYTES_MAX", 1_000)
    cluster.apply(change(cluster, "policy", "x" * 900))
    with pytest.raises(InvalidRequest):
        change(cluster, "tags", "x" * 100, "other")
    monkeypatch.setattr(bucket_settings, "TOTAL_BYTES_MAX", 10)
    cluster.apply(change(cluster, "policy", "x" * 100))
    cluster.apply(change(cluster, "policy", None))
    assert not stored_keys(cluster.views)


def test_recovery_keeps_the_settings_of_the_buckets_that_remain(cluster) -> None:
    for bucket in ("photos", "other"):
        cluster.apply(change(cluster, "policy", "{}", bucket))
    surveyed = recovery.nodes(recovery.copy_of(cluster))
    surveyed[1] = recovery.with_disk(surveyed[1], highest=((PHOTOS, recovery.LAST_EPOCH),))
    views = recovery.recovered_views(recover(surveyed, recovery.NODES))
    assert stored_keys(views) == ["setting/00000002/policy"]
    settings = bucket_settings.get_settings(views, "other", OTHER).settings
    assert settings == (BucketSettingView("policy", "{}", False),)


async def test_only_writers_change_who_has_access(autojump_clock: MockClock) -> None:
    async with sim_cluster(1) as sim:
        volume = (await sim.create_volume(1, "v")).volume
        allowed = set()
        for role in ("read", "edit", "write"):
            network = sim.network.as_peer(Peer("client", role, role, "f" * 64), role)
            for name in SETTING_NAMES:
                message = SetBucketSetting("v", volume, name, None, sim.request())
                try:
                    await network.channel(sim.machines[1].address).call(message, (), sim.clock.now() + 5)
                except PermissionDenied:
                    continue
                allowed.add((role, name))
        assert allowed == {("edit", "tags"), *(("write", name) for name in SETTING_NAMES)}
        for name, value in (("future", "{}"), ("cors", "ü" * (SETTING_BYTES_MAX // 2 + 1))):
            error = await refused(sim, 1, SetBucketSetting("v", volume, name, value, sim.request()))
            assert isinstance(error, InvalidRequest)


async def test_a_late_retry_does_not_restore_a_deleted_policy(autojump_clock: MockClock) -> None:
    async with sim_cluster(3) as sim:
        volume = (await sim.create_volume(1, "v")).volume
        first = SetBucketSetting("v", volume, "policy", "x" * SETTING_BYTES_MAX, sim.request())
        assert len((await sim.ask(1, first)).settings) == 1
        await sim.ask(2, SetBucketSetting("v", volume, "policy", None, sim.request()))
        assert (await sim.ask(3, first)).settings == ()
        assert len((await sim.ask(1, FetchAuditTrail(code="bucket-access"))).events) == 2


async def test_a_partitioned_node_does_not_serve_a_deleted_policy(autojump_clock: MockClock) -> None:
    async with sim_cluster(3) as sim:
        volume = (await sim.create_volume(1, "v")).volume
        leader = sim.leader
        isolated = leader % 3 + 1
        await sim.ask(isolated, SetBucketSetting("v", volume, "policy", "{}", sim.request()))
        sim.cut(isolated)
        await sim.ask(leader, SetBucketSetting("v", volume, "policy", None, sim.request()))
        assert (await refused(sim, isolated, FetchBucketSettings("v", volume))).retry
        repeated = SetBucketSetting("v", volume, "policy", "{}", sim.request())
        assert (await refused(sim, isolated, repeated)).retry


async def test_racing_changes_and_deletions_leave_no_setting(autojump_clock: MockClock) -> None:
    async with sim_cluster(3) as sim:
        outcomes = set()

        async def set_policy(number: int, volume: VolumeId) -> None:
            try:
                await sim.ask(number, SetBucketSetting("v", volume, "policy", str(number), sim.request()))
            except BlockStoreError as error:
                outcomes.add(type(error))

        for step in range(12):
            volume = (await sim.create_volume(1, "v")).volume
            assert (await sim.ask(2, FetchBucketSettings("v", volume))).settings == ()
            async with trio.open_nursery() as nursery:
                for number in (1, 2, 3):
                    nursery.start_soon(set_policy, number, volume)
                await trio.sleep(step * 0.0005)
                await sim.ask(step % 3 + 1, DeleteVolume("v", sim.request()))
        assert outcomes == {NotFound}
        assert (await sim.ask(1, FetchAuditTrail(code="bucket-access"))).events  # Some changes won.
        assert not stored_keys(sim.machines[1].running.views)
