"""Each call of the Controller service, over its socket, against the CSI specification."""

from __future__ import annotations

import stat
import time
from pathlib import Path
from typing import Any

import pytest

import blockstore
from blockstore import Store
from blockstore.errors import QuotaExceeded
from blockstore.gateway.csi import controller_lifecycle, messages
from blockstore.gateway.csi.errors import StatusCode
from blockstore.gateway.csi.messages import AccessMode, CapacityRange, VolumeCapability
from blockstore.gateway.csi.wire import Message
from blockstore.ids import MiB
from tests.support.csi_client import mount_capability
from tests.support.csi_controller import (
    READ_ONLY,
    Sidecars,
    fails_with,
    open_handle,
    record_names,
    running_controller,
    snapshot_names,
    tree_names,
)

MOUNT = mount_capability()
BLOCK = VolumeCapability(block=Message(), access_mode=MOUNT.access_mode)


def test_capabilities_name_the_implemented_calls(sidecars: Sidecars) -> None:
    response = sidecars.client.call(messages.CONTROLLER_GET_CAPABILITIES)
    assert [item.rpc.value for item in response.capabilities if item.rpc] == [1, 3, 4, 5, 6, 7, 9, 13]
    with fails_with(StatusCode.UNIMPLEMENTED):
        sidecars.client.call_raw("/csi.v1.Controller/ControllerPublishVolume", b"")


def test_invalid_arguments_change_nothing(embedded: Store, sidecars: Sidecars) -> None:
    volume = sidecars.create("existing").volume_id
    valid = {"name": "claim", "volume_capabilities": (MOUNT,)}
    both = messages.VolumeContentSource(messages.SnapshotSource("a@b"), messages.VolumeSource("a"))
    creations: list[dict[str, Any]] = [
        {"name": ""},
        {"name": "é" * 65},
        {"volume_capabilities": ()},
        {"volume_capabilities": (MOUNT, BLOCK)},
        {"volume_capabilities": (VolumeCapability(mount=MOUNT.mount),)},
        {"volume_capabilities": (VolumeCapability(access_mode=MOUNT.access_mode),)},
        {"volume_capabilities": (mount_capability(0),)},
        {"volume_capabilities": (mount_capability(99),)},
        {"volume_capabilities": (mount_capability(fs_type="ext4"),)},
        {"capacity_range": CapacityRange(-1)},
        {"capacity_range": CapacityRange(1, -1)},
        {"capacity_range": CapacityRange(2, 1)},
        {"parameters": {"polcy": "replicated(1)"}},
        {"parameters": {"policy": ""}},
        {"parameters": {"policy": "thrice"}},
        {"parameters": {"policy": "ec(8,3)"}},  # Valid, but the store has one disk.
        {"parameters": {"durability": "very"}},
        {"parameters": {"policy": "replicated(1)", "durability": "1 nines"}},
        {"mutable_parameters": {"iops": "1"}},
        {"volume_content_source": messages.VolumeContentSource()},
        {"volume_content_source": both},
    ]
    size = CapacityRange(2 * MiB)
    calls: list[tuple[Any, dict[str, Any]]] = [
        *((messages.CREATE_VOLUME, valid | change) for change in creations),
        (messages.DELETE_VOLUME, {}),
        (messages.VALIDATE_VOLUME_CAPABILITIES, {"volume_id": volume}),
        (messages.VALIDATE_VOLUME_CAPABILITIES, {"volume_capabilities": (MOUNT,)}),
        (messages.CONTROLLER_EXPAND_VOLUME, {"volume_id": volume}),
        (messages.CONTROLLER_EXPAND_VOLUME, {"capacity_range": size}),
        (
            messages.CONTROLLER_EXPAND_VOLUME,
            {"volume_id": volume, "capacity_range": size, "volume_capability": BLOCK},
        ),
        (messages.CREATE_SNAPSHOT, {"name": "s"}),
        (messages.CREATE_SNAPSHOT, {"source_volume_id": volume}),
        (messages.CREATE_SNAPSHOT, {"name": "s", "source_volume_id": volume, "parameters": {"policy": "a"}}),
        (messages.DELETE_SNAPSHOT, {}),
        (messages.LIST_VOLUMES, {"max_entries": -1}),
        (messages.LIST_SNAPSHOTS, {"max_entries": -1}),
        (messages.GET_CAPACITY, {"parameters": {"polcy": "a"}}),
    ]
    for call, fields in calls:
        assert sidecars.client.status(call, **fields) == StatusCode.INVALID_ARGUMENT, (call.name, fields)
    assert (tree_names(embedded), record_names(embedded)) == ([volume], ["volumes/existing"])
    assert sidecars.client.status(messages.CREATE_VOLUME, **valid) is None


@pytest.mark.parametrize("missing", ["missing", "Not an ID!", "bucket", "tree@missing", "tree@"])
def test_unknown_ids_are_not_found_but_can_be_deleted(
    embedded: Store, sidecars: Sidecars, missing: str
) -> None:
    embedded.create_bucket("bucket")
    embedded.create_file_tree("tree")
    for source in ("snapshot", "volume"):
        with fails_with(StatusCode.NOT_FOUND):
            sidecars.create("claim", **{source: missing})
    with fails_with(StatusCode.NOT_FOUND):
        sidecars.expand(missing, MiB)
    with fails_with(StatusCode.NOT_FOUND):
        sidecars.client.call(
            messages.VALIDATE_VOLUME_CAPABILITIES, volume_id=missing, volume_capabilities=(MOUNT,)
        )
    if missing != "tree@missing":
        with fails_with(StatusCode.NOT_FOUND):
            sidecars.snapshot("snapshot", missing)
    assert sidecars.snapshot_ids(snapshot_id=missing) == sidecars.snapshot_ids(source_volume_id=missing) == []
    sidecars.delete(missing)
    sidecars.delete_snapshot(missing)
    assert [view.name for view in embedded.buckets()] == ["bucket"]
    assert tree_names(embedded) == ["tree"]


# --- Volumes


def test_claim_is_a_tree_with_a_quota_in_which_every_user_may_write(
    embedded: Store, sidecars: Sidecars
) -> None:
    volume = sidecars.create("pvc-1", MiB, **{"csi.storage.k8s.io/pvc/name": "data"})
    tree = embedded.file_tree(volume.volume_id)
    assert volume.capacity_bytes == MiB
    assert stat.S_IMODE(tree.stat("/").st_mode) == 0o777
    assert tree.getxattrs("/") == {}
    with pytest.raises(QuotaExceeded):
        tree.write("/large", b"x" * 2 * MiB)
    assert sidecars.expand(volume.volume_id, 4 * MiB) == 4 * MiB
    tree.write("/large", b"x" * 2 * MiB)


def test_capacity_is_optional_and_may_be_only_a_limit(embedded: Store, sidecars: Sidecars) -> None:
    unlimited = sidecars.create("unlimited", 0)
    assert unlimited.capacity_bytes == 0
    assert sidecars.expand(unlimited.volume_id, MiB) == MiB
    assert embedded.file_tree(unlimited.volume_id).usage().quota_bytes is None
    assert sidecars.create("limited", 0, limit=MiB).capacity_bytes == MiB


def test_repeated_and_late_calls_never_shrink_a_volume(embedded: Store, sidecars: Sidecars) -> None:
    volume = sidecars.create("claim", MiB, limit=MiB)
    assert sidecars.create("claim", MiB, limit=MiB) == volume
    assert sidecars.expand(volume.volume_id, 3 * MiB) == 3 * MiB
    assert sidecars.expand(volume.volume_id, 2 * MiB) == 3 * MiB
    assert sidecars.create("claim", MiB, limit=MiB).capacity_bytes == 3 * MiB
    assert sidecars.create("claim", 3 * MiB).volume_id == volume.volume_id
    assert embedded.file_tree(volume.volume_id).usage().quota_bytes == 3 * MiB


def test_same_name_with_another_request_already_exists(embedded: Store, sidecars: Sidecars) -> None:
    source = sidecars.create("source").volume_id
    first, second = (sidecars.snapshot(name, source).snapshot_id for name in ("first", "second"))
    sidecars.create("claim", snapshot=first)
    changes: list[dict[str, Any]] = [
        {"size": 2 * MiB},
        {"size": 1, "limit": 2},
        {"policy": "replicated(1)"},
        {"durability": "1 nines"},
        {"snapshot": second},
        {"snapshot": ""},
        {"snapshot": "", "volume": source},
        {"mode": READ_ONLY},
    ]
    for change in changes:
        with fails_with(StatusCode.ALREADY_EXISTS):
            sidecars.create("claim", **{"snapshot": first} | change)
    assert len(tree_names(embedded)) == 2


def test_arbitrary_names_get_distinct_volumes_and_snapshots(sidecars: Sidecars) -> None:
    names = ["a", "A", "a@b", "a/b", " ", "é" * 64, "x" * 46, "x" * 47, "x" * 127 + "1", "x" * 127 + "2"]
    volumes = [sidecars.create(name).volume_id for name in names]
    hash_of_another = volumes[1].rpartition("-")[0]
    volumes.append(sidecars.create(hash_of_another).volume_id)
    assert sorted(sidecars.volume_ids()) == sorted(set(volumes)) == sorted(volumes)
    snapshots = [sidecars.snapshot(name, volumes[0]).snapshot_id for name in names]
    assert sorted(sidecars.snapshot_ids()) == sorted(set(snapshots)) == sorted(snapshots)


def test_class_chooses_the_policy_of_new_volumes_and_of_clones(tmp_path: Path) -> None:
    with blockstore.open([tmp_path / name for name in "abc"]) as store, running_controller(store) as sidecars:
        source = sidecars.create("source", policy="replicated(1)").volume_id
        store.file_tree(source).write("/file", b"data")
        same = sidecars.create("same", volume=source, policy="replicated(1)").volume_id
        safer = sidecars.create("safer", volume=source, policy="replicated(3)").volume_id
        by_target = sidecars.create("target", durability="3 nines").volume_id
        views = {view.name: view for view in store.file_trees()}
        assert views[source].policy.startswith("replicated(1")
        assert views[by_target].target == 3
        assert (views[same].clone_of != "", views[same].is_flattening) == (True, False)
        assert views[safer].policy.startswith("replicated(3")
        assert views[safer].is_flattening or not views[safer].clone_of  # The shared data has only one copy.
        assert store.file_tree(safer).read("/file") == b"data"

        def capacity(**fields: Any) -> int:
            return sidecars.client.call(messages.GET_CAPACITY, **fields).available_capacity

        single = capacity(parameters={"policy": "replicated(1)"}, volume_capabilities=(MOUNT,))
        assert single > 0
        assert capacity() == pytest.approx(single / 3, rel=0.1)
        assert capacity(parameters={"policy": "ec(2,1)"}) == pytest.approx(single * 2 / 3, rel=0.1)
        assert capacity(volume_capabilities=(BLOCK,)) == 0


def test_validation_confirms_only_what_the_volume_supports(embedded: Store, sidecars: Sidecars) -> None:
    volume = sidecars.create("claim", policy="replicated(1)").volume_id
    snapshot = sidecars.snapshot("snapshot", volume).snapshot_id

    def is_confirmed(volume_id: str, *capabilities: VolumeCapability, **parameters: str) -> bool:
        response = sidecars.client.call(
            messages.VALIDATE_VOLUME_CAPABILITIES,
            volume_id=volume_id,
            volume_capabilities=capabilities,
            parameters=parameters,
        )
        assert bool(response.message) != bool(response.confirmed)
        return response.confirmed == messages.ConfirmedCapabilities({}, capabilities, parameters)

    assert is_confirmed(volume, *map(mount_capability, AccessMode), policy="replicated(1)")
    assert is_confirmed(embedded.create_file_tree("static").name, MOUNT)
    assert is_confirmed(snapshot, mount_capability(READ_ONLY))
    assert not is_confirmed(snapshot, mount_capability(READ_ONLY), MOUNT)
    assert not is_confirmed(volume, MOUNT, BLOCK)
    assert not is_confirmed(volume, MOUNT, policy="replicated(2)")


# --- Snapshots and clones


def test_snapshot_is_taken_once_and_its_name_is_unique(embedded: Store, sidecars: Sidecars) -> None:
    volume = sidecars.create("claim").volume_id
    embedded.file_tree(volume).write("/file", b"x" * 100_000)
    began = time.time()
    snapshot = sidecars.snapshot("snapshot", volume)
    embedded.file_tree(volume).write("/file", b"later")
    assert sidecars.snapshot("snapshot", volume) == snapshot
    assert (snapshot.source_volume_id, snapshot.ready_to_use, snapshot.size_bytes) == (volume, True, MiB)
    assert snapshot.creation_time is not None
    assert began <= snapshot.creation_time.seconds + snapshot.creation_time.nanos / 1e9 <= time.time()
    assert sidecars.client.call(messages.LIST_SNAPSHOTS).entries == (messages.SnapshotEntry(snapshot),)
    assert open_handle(embedded, snapshot.snapshot_id).read("/file") == b"x" * 100_000
    with fails_with(StatusCode.ALREADY_EXISTS):
        sidecars.snapshot("snapshot", sidecars.create("other").volume_id)
    for _ in range(2):
        sidecars.delete_snapshot(snapshot.snapshot_id)
    assert snapshot_names(embedded, volume) == sidecars.snapshot_ids() == []


def test_snapshot_can_be_restored_at_its_reported_size(embedded: Store, sidecars: Sidecars) -> None:
    volume = sidecars.create("claim").volume_id
    sidecars.expand(volume, 2 * MiB)
    source = embedded.file_tree(volume)
    source.write("/file", b"x" * 100_000)
    sidecars.before_step = lambda step: step == "fetch_used_bytes" and source.write("/file", b"shrunk")
    snapshot = sidecars.snapshot("snapshot", volume)
    assert snapshot.size_bytes == 2 * MiB
    restored = sidecars.create("restored", snapshot.size_bytes, snapshot=snapshot.snapshot_id).volume_id
    embedded.file_tree(restored).write("/more", b"x" * MiB)
    assert embedded.file_tree(restored).read("/file") == b"x" * 100_000


def test_snapshot_size_without_a_quota_and_above_it(embedded: Store, sidecars: Sidecars) -> None:
    tree = embedded.create_file_tree("static")
    tree.write("/file", b"x" * 100_000)
    assert sidecars.snapshot("unlimited", "static").size_bytes == 0
    tree.set_quota(bytes=50_000)
    assert sidecars.snapshot("overfull", "static").size_bytes == 100_000


@pytest.mark.parametrize("kind", ["snapshot", "volume"])
def test_clone_has_the_content_but_its_own_size(embedded: Store, sidecars: Sidecars, kind: str) -> None:
    volume = sidecars.create("source", 4 * MiB).volume_id
    embedded.file_tree(volume).write("/file", b"x" * 2 * MiB)
    embedded.file_tree(volume).chmod("/", 0o750)
    source = {kind: volume if kind == "volume" else sidecars.snapshot("snapshot", volume).snapshot_id}
    snapshots = snapshot_names(embedded, volume)
    with fails_with(StatusCode.OUT_OF_RANGE):
        sidecars.create("clone", MiB, **source)
    assert tree_names(embedded) == [volume]
    clone = sidecars.create("clone", 3 * MiB, **source)
    assert getattr(clone.content_source, kind) is not None
    assert snapshot_names(embedded, volume) == snapshots
    tree = embedded.file_tree(clone.volume_id)
    assert (tree.read("/file"), tree.usage().quota_bytes) == (b"x" * 2 * MiB, 3 * MiB)
    assert stat.S_IMODE(tree.stat("/").st_mode) == 0o750
    tree.write("/new", b"")
    assert not embedded.file_tree(volume).exists("/new")
    sidecars.delete(volume)
    assert sidecars.create("clone", 3 * MiB, **source) == clone


def test_read_only_claim_shares_the_data_of_its_snapshot(embedded: Store, sidecars: Sidecars) -> None:
    images = embedded.create_file_tree("images")
    images.write("/file", b"x" * 2 * MiB)
    images.snapshot("v3")
    claim = sidecars.create("claim", 4 * MiB, snapshot="images@v3", mode=READ_ONLY).volume_id
    assert "@" in claim
    assert open_handle(embedded, claim).read("/file") == b"x" * 2 * MiB
    [view] = [view for view in embedded.file_trees() if view.name != "images"]
    assert (view.clone_of, view.is_flattening) == ("images@v3", False)
    copy = sidecars.create("copy", 4 * MiB, volume=claim).volume_id
    assert embedded.file_tree(copy).read("/file") == b"x" * 2 * MiB
    with fails_with(StatusCode.INVALID_ARGUMENT):
        sidecars.snapshot("snapshot", claim)
    with fails_with(StatusCode.INVALID_ARGUMENT):
        sidecars.expand(claim, 8 * MiB)


def test_deep_clones_are_flattened_early(embedded: Store, sidecars: Sidecars) -> None:
    volume = sidecars.create("claim-0").volume_id
    embedded.file_tree(volume).write("/file", b"data")
    for depth in range(1, controller_lifecycle.FLATTEN_DEPTH + 1):
        volume = sidecars.create(f"claim-{depth}", volume=volume).volume_id
        view = embedded.file_tree(volume)._view
        assert (view.is_flattening or not view.bases) == (depth == controller_lifecycle.FLATTEN_DEPTH)
    assert embedded.file_tree(volume).read("/file") == b"data"


def test_source_at_the_depth_limit_is_flattened_and_the_call_retried(
    embedded: Store, sidecars: Sidecars
) -> None:
    tree = embedded.create_file_tree("level-0")
    for depth in range(1, 17):
        tree.snapshot("base")
        tree = tree.clone("base", f"level-{depth}")
    with fails_with(StatusCode.UNAVAILABLE):
        sidecars.create("claim", volume=tree.name)
    view = embedded.file_tree(tree.name)._view
    assert view.is_flattening or not view.bases


# --- Listings


@pytest.mark.parametrize("call", [messages.LIST_VOLUMES, messages.LIST_SNAPSHOTS], ids=lambda call: call.name)
def test_pages_miss_no_entry_while_others_are_deleted(embedded: Store, sidecars: Sidecars, call: Any) -> None:
    static = embedded.create_file_tree("static")
    static.snapshot("by-hand")
    if call is messages.LIST_VOLUMES:
        ids = [sidecars.create(f"item-{number}").volume_id for number in range(6)]
        list_ids, delete = sidecars.volume_ids, sidecars.delete
    else:
        ids = [sidecars.snapshot(f"item-{number}", "static").snapshot_id for number in range(6)]
        list_ids, delete = sidecars.snapshot_ids, sidecars.delete_snapshot
    assert list_ids() == ids
    assert list_ids(max_entries=2) == ids[:2]
    assert sidecars.client.call(call, max_entries=6).next_token == ""
    token = sidecars.client.call(call, max_entries=2).next_token
    delete(ids[0])
    delete(ids[2])
    assert list_ids(starting_token=token) == ids[3:]
    for invalid in ("invalid-token", "7", "from:", "from:A"):
        assert sidecars.client.status(call, starting_token=invalid) == StatusCode.ABORTED


def test_snapshots_are_filtered_by_volume_and_by_id(embedded: Store, sidecars: Sidecars) -> None:
    first, second = sidecars.create("first").volume_id, sidecars.create("second", 2 * MiB).volume_id
    of_first, of_second = (
        sidecars.snapshot("a", first).snapshot_id,
        sidecars.snapshot("b", second).snapshot_id,
    )
    embedded.file_tree(first).snapshot("By-Hand")
    assert sidecars.snapshot_ids(source_volume_id=second) == [of_second]
    assert sidecars.snapshot_ids(snapshot_id=of_first) == [of_first]
    assert sidecars.snapshot_ids(snapshot_id=of_first, source_volume_id=second) == []
    assert sidecars.snapshot_ids(snapshot_id=f"{first}@By-Hand") == [f"{first}@By-Hand"]
    volumes = [entry.volume for entry in sidecars.client.call(messages.LIST_VOLUMES).entries]
    assert volumes == [messages.CsiVolume(MiB, first), messages.CsiVolume(2 * MiB, second)]
