"""`Store.erase` leaves deleted data in no file, and names what it must not destroy (invariant 28)."""

from __future__ import annotations

import os
import random
from pathlib import Path

import pytest

from blockstore import aio
from blockstore.errors import ErasureIncomplete, NotFound, PreconditionFailed
from blockstore.ids import KiB, MiB
from tests.support.store.markers import fill_with, find_marker, new_marker
from tests.support.store.variants import StoreVariant
from tests.support.waiting import async_wait_until

OTHER = random.Random(1).randbytes(6 * MiB)


@pytest.fixture
def root(request: pytest.FixtureRequest, store_variant: StoreVariant) -> Path:
    """The directory with all files of the store."""
    if "credentials" in store_variant.arguments:
        return Path(request.getfixturevalue("cluster").directory)
    return Path(store_variant.arguments["location"])


async def erase(store: aio.Store, root: Path, name: str, marker: str) -> aio.Erasure:
    assert find_marker(root, marker), "the search cannot fail"
    result = await store.erase(name)
    assert not find_marker(root, marker)
    assert not result.obstacles
    return result


async def list_obstacles(store: aio.Store, name: str) -> list[tuple[str, str]]:
    with pytest.raises(ErasureIncomplete) as raised:
        await store.erase(name)
    return [(each.kind, each.name) for each in raised.value.result.obstacles]


@pytest.mark.parametrize("is_coded", [False, True])
async def test_objects_names_and_metadata_are_erased(
    store: aio.Store, store_variant: StoreVariant, root: Path, is_coded: bool
) -> None:
    if is_coded and "credentials" not in store_variant.arguments:
        pytest.skip("erasure coding needs several disks")
    marker, stages = new_marker(), set[str]()
    bucket = await store.create_bucket("objects", policy="ec(2,1)" if is_coded else None)
    kept = {}
    for size in (100, 60 * KiB, 5 * MiB):
        await bucket.put(f"{marker}-{size}", fill_with(marker, size), metadata={"owner": marker})
        await bucket.put(f"overwritten-{size}", fill_with(marker, size))
        kept[f"kept-{size}"] = kept[f"overwritten-{size}"] = OTHER[:size]
        await bucket.put(f"kept-{size}", OTHER[:size])
    await store.erase("objects", progress=lambda stage, *_: stages.add(stage))  # The index gets the names.
    for size in (100, 60 * KiB, 5 * MiB):
        await bucket.delete(f"{marker}-{size}")
        await bucket.put(f"overwritten-{size}", OTHER[:size])
    before = [await bucket.stat(name) for name in kept]

    result = await erase(store, root, "objects", marker)

    assert result.rewritten_bytes
    assert stages
    assert {name: await bucket.get(name) for name in kept} == kept
    assert [await bucket.stat(name) for name in kept] == before
    assert (await store.erase("objects")).rewritten_bytes == 0
    assert len((await store.audit_trail(volume="objects", kind="erasure")).events) >= 3


async def test_stored_errors_of_another_client_are_erased(
    store: aio.Store, store_variant: StoreVariant, root: Path
) -> None:
    marker, bucket = new_marker(), await store.create_bucket("errors")
    await bucket.put(marker, b"1")
    async with store_variant.open() as second:
        same = await second.bucket("errors")
        await same.put("large", OTHER)  # Its chunk stays open.
        with pytest.raises(PreconditionFailed):
            await same.put(marker, b"2", if_absent=True)
        await bucket.delete(marker)
        await erase(store, root, "errors", marker)
        await same.put("later", OTHER)
    assert await bucket.get("large") == await bucket.get("later") == OTHER


async def test_only_snapshots_with_deleted_data_are_obstacles(store: aio.Store, root: Path) -> None:
    marker, bucket = new_marker(), await store.create_bucket("snapshots")
    await bucket.put("kept", OTHER[:1_000])
    await bucket.snapshot("before")
    await bucket.put(marker, fill_with(marker, 1_000))
    await bucket.snapshot("during")
    await bucket.delete(marker)
    await bucket.snapshot("after")

    assert await list_obstacles(store, "snapshots") == [("snapshot", "during")]
    assert await (await bucket.at("during")).get(marker) == fill_with(marker, 1_000)
    await bucket.delete_snapshot("during")
    await erase(store, root, "snapshots", marker)

    for name in ("before", "after"):
        assert await (await bucket.at(name)).get("kept") == OTHER[:1_000]


async def test_versions_are_obstacles_until_they_are_deleted(store: aio.Store, root: Path) -> None:
    marker, bucket = new_marker(), await store.create_bucket("versions")
    await bucket.set_versioning(True)
    await bucket.put("kept", b"1")
    await bucket.put(marker, fill_with(marker, 1_000))
    await bucket.delete(marker)
    for version in [each async for each in bucket.versions(marker)][::-1]:  # The delete marker goes last.
        assert await list_obstacles(store, "versions") == [("version", marker)]
        await bucket.delete_version(marker, version.id)
    await erase(store, root, "versions", marker)
    assert await bucket.get("kept") == b"1"


async def test_clones_are_obstacles_and_deleted_volumes_are_erased(store: aio.Store, root: Path) -> None:
    marker, parent = new_marker(), await store.create_bucket("parent")
    await parent.put(marker, fill_with(marker, MiB))
    await parent.put("kept", OTHER[:MiB])
    await parent.snapshot("s")
    clone = await parent.clone("s", "clone")
    await clone.delete(marker)
    assert await list_obstacles(store, "clone") == [("parent", "parent")]
    assert await list_obstacles(store, "parent") == [("clone", "clone")]
    await store.delete_bucket("parent")
    namesake = await store.create_bucket("parent")
    await namesake.put("new", b"1")
    assert await list_obstacles(store, "parent") == [("clone", "clone")]
    assert find_marker(root, marker)

    await clone.flatten()

    async def is_independent() -> bool:
        return not any(each.bases for each in await store.buckets())

    await async_wait_until(is_independent)
    await store.erase("clone")
    await store.erase("parent")

    assert not find_marker(root, marker)
    assert await clone.get("kept") == OTHER[:MiB]
    assert await namesake.get("new") == b"1"
    with pytest.raises(NotFound):
        await store.erase("never-existed")


async def test_copy_keeps_its_bytes_but_not_the_name_of_its_source(store: aio.Store, root: Path) -> None:
    marker, bucket = new_marker(), await store.create_bucket("copies")
    await bucket.put(marker, OTHER)
    for name in "ab":
        await bucket.copy(marker, name)
    await bucket.delete(marker)
    result = await erase(store, root, "copies", marker)
    assert result.rewritten_bytes < 2 * len(OTHER)
    assert await bucket.get("a") == await bucket.get("b") == OTHER


async def test_overwritten_and_discarded_blocks_are_erased(store: aio.Store, root: Path) -> None:
    marker, device = new_marker(), await store.create_block_device("device", 4 * MiB)
    content = bytearray(OTHER[: 4 * MiB])
    overwritten, discarded = (8 * KiB, 12 * KiB), [(MiB, MiB + 4 * KiB), (2 * MiB, 2 * MiB + 800 * KiB)]
    for start, end in (overwritten, *discarded):
        content[start:end] = fill_with(marker, end - start)
    await device.write(0, bytes(content))
    await device.snapshot("s")
    await device.write(overwritten[0], OTHER[: 4 * KiB])
    content[slice(*overwritten)] = OTHER[: 4 * KiB]
    for start, end in discarded:
        await device.discard(start, end - start)
        content[start:end] = bytes(end - start)

    assert await list_obstacles(store, "device") == [("snapshot", "s")]
    await device.delete_snapshot("s")
    await erase(store, root, "device", marker)

    await device.snapshot("later")
    await device.write(3 * MiB + 4 * KiB, content[3 * MiB + 4 * KiB : 3 * MiB + 8 * KiB])
    await store.erase("device")  # No base hides anything.
    assert await device.read(0, 4 * MiB) == content


async def test_deleted_overwritten_and_truncated_files_are_erased(tmp_path: Path) -> None:
    async with aio.open(tmp_path) as store:
        marker, tree = new_marker(), await store.create_file_tree("tree")
        await tree.mkdir(f"/{marker}")
        await tree.write(f"/{marker}/{marker}", fill_with(marker, 2 * MiB))
        await tree.write("/truncated", OTHER[:100] + fill_with(marker, 2 * MiB))
        content, offsets = bytearray(OTHER[: 3 * MiB]), (4 * KiB, MiB + 8 * KiB)
        for offset in offsets:
            content[offset : offset + 4 * KiB] = fill_with(marker, 4 * KiB)
        await tree.write("/database", bytes(content))
        database = await tree.open_file("/database", os.O_RDWR)
        for offset in offsets:
            await database.write(offset, OTHER[: 4 * KiB])
            content[offset : offset + 4 * KiB] = OTHER[: 4 * KiB]
        await tree.truncate("/truncated", 100)
        unlinked = await tree.open_file(f"/{marker}/{marker}", os.O_RDONLY)
        await tree.rmtree(f"/{marker}")

        assert [kind for kind, _ in await list_obstacles(store, "tree")] == ["open-file"]
        assert await unlinked.read(0, 100) == fill_with(marker, 100)
        await unlinked.close()
        before, usage = await tree.stat("/database"), await tree.usage()
        await erase(store, tmp_path, "tree", marker)

        assert (await tree.stat("/database"), await tree.usage()) == (before, usage)
        await database.write(0, b"later")
        await database.close()
        assert await tree.read("/database") == b"later" + content[5:]
        assert await tree.read("/truncated") == OTHER[:100]
        assert await tree.check() == ([], 0)


async def test_locked_version_stays(tmp_path: Path) -> None:
    async with aio.open(tmp_path) as store:
        bucket = await store.create_bucket("locked")
        await bucket.set_versioning(True)
        await bucket.set_lock("compliance", days=1)
        await bucket.put("record", b"1")
        [version] = [each.id async for each in bucket.versions("record")]
        await bucket.delete("record")
        assert await list_obstacles(store, "locked") == [("version", "record")]
        assert await bucket.get("record", version=version) == b"1"


async def test_volume_at_its_quota_is_erased(store: aio.Store, root: Path) -> None:
    marker, bucket = new_marker(), await store.create_bucket("quota")
    await bucket.put("deleted", fill_with(marker, 1_000))
    await bucket.put("kept", OTHER[:5_000])
    await bucket.delete("deleted")
    await bucket.set_quota(1_000)
    await erase(store, root, "quota", marker)
    assert await bucket.get("kept") == OTHER[:5_000]


async def test_audit_events_are_listed_and_stay(store: aio.Store) -> None:
    name = new_marker().lower()  # The variants share a cluster, whose trail outlives their buckets.
    bucket = await store.create_bucket(name)
    await store.set_delete_logging(name, True)
    await bucket.put("alice", b"1")
    await bucket.delete("alice")
    before = (await store.audit_trail(volume=name)).events
    result = await store.erase(name)
    assert [event.subject for event in result.events] == ["alice"]
    *unchanged, last = (await store.audit_trail(volume=name)).events
    assert (tuple(unchanged), last.code) == (before, "erasure")
