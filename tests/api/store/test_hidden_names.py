"""Released internal names keep working but are absent from `dir()` and `help()`."""

import abc
import inspect
import pydoc
import re

import pytest
import trio

import blockstore
from blockstore import aio
from blockstore.hidden_names import hidden_names
from blockstore.trees.atomic_write import NewTreeEntry, StagedContent

# For each class: methods that alias a private method, then other methods, properties and instance attributes.
OLD_NAMES = {
    blockstore.Store: ("note_backup", "bridge"),
    blockstore.Bucket: ("commit", ""),
    blockstore.Batch: ("", "changes"),
    blockstore.CachedSnapshot: ("", "known"),
    blockstore.FileTree: ("whole_file read_files create_many may_have_blocks", "view record names"),
    blockstore.TreePath: ("", "pure"),
    aio.Store: ("note_backup session bucket_of tree_of device_of", "cluster_session"),
    aio.Bucket: ("begin_draft put_draft commit open_version not_found", "view"),
    aio.Batch: ("", "changes"),
    aio.Snapshot: ("open_version not_found", "volume record"),
    aio.CachedSnapshot: ("open_version not_found", "volume record known"),
    aio.BlockDevice: ("", "writer view"),
    aio.DeviceSnapshot: ("", "volume record"),
    aio.FileTree: (
        "read_files create_many may_have_blocks",
        "arrive new_number check_locks put_whole store_part drop_stored session who moment view record names",
    ),
    aio.TreeFile: ("clear", "home ino"),
}


def old_names(cls: type) -> set[str]:
    return set(" ".join(OLD_NAMES[cls]).split())


def check_instances(*instances: object) -> None:
    for instance in instances:
        for name in old_names(type(instance)):
            assert hasattr(instance, name), (instance, name)
            assert name not in dir(instance), (instance, name)


@pytest.mark.parametrize("cls", OLD_NAMES, ids=lambda cls: f"{cls.__module__}.{cls.__name__}")
def test_old_names_are_undocumented_aliases(cls: type) -> None:
    assert hidden_names(cls) == old_names(cls)
    for name in OLD_NAMES[cls][0].split():
        assert getattr(cls, name) is getattr(cls, f"_{name}")
    documented = re.findall(r"^ \|  (?:async )?(\w+)(?:\(| =|$)", pydoc.plain(pydoc.render_doc(cls)), re.M)
    assert documented
    assert not old_names(cls) & {*dir(cls), *documented}


@pytest.mark.parametrize("module", [blockstore, aio], ids=["blockstore", "aio"])
def test_every_remaining_method_and_property_has_a_docstring(module) -> None:
    undocumented = [
        f"{cls.__name__}.{name}"
        for cls in (getattr(module, name) for name in module.__all__)
        if inspect.isclass(cls) and cls.__module__ in ("blockstore", "blockstore.aio")
        for name, member in inspect.getmembers(cls)
        if not name.startswith("_") and (inspect.isfunction(member) or isinstance(member, property))
        if not member.__doc__
    ]
    assert undocumented == []


def test_old_names_work_on_blocking_objects(tmp_path) -> None:
    with blockstore.open(tmp_path / "store") as store:
        bucket, tree = store.create_bucket("bucket"), store.create_file_tree("tree")
        batch = bucket.batch()
        batch.put("key", b"value")
        bucket.commit(batch, 5.0)
        assert bucket.get("key") == b"value"
        assert tree.may_have_blocks()
        check_instances(store, bucket, batch, bucket.snapshot("s").cached(), tree, tree / "file")


def test_old_names_work_on_async_objects(tmp_path) -> None:
    async def main() -> None:
        async with aio.open(tmp_path / "store") as store:
            bucket, tree = await store.create_bucket("bucket"), await store.create_file_tree("tree")
            device = await store.create_block_device("device", 4096)
            snapshot = await bucket.snapshot("s")
            await tree.write("/file", b"")
            assert await tree.new_number(5.0) > 0
            await tree.check_locks()
            await tree.drop_stored(await tree.store_part(0, 1 << 20, b"part", None), None)
            new = NewTreeEntry("whole", 0o100644, 0, 0, 0, 0, {}, 0, b"")
            await tree.put_whole("/whole", new, StagedContent(4, b"data", 0), exclusive=True)
            assert (await tree.arrive("/whole", None)).spot.inode.size == 4
            assert store.cluster_session() is tree.session.cluster
            assert store.bucket_of(bucket.view).name == "bucket"
            check_instances(store, bucket, bucket.batch(), snapshot, await snapshot.cached())
            check_instances(device, await device.snapshot("s"), tree, await tree.open_file("/file", 0))

    trio.run(main)


def test_public_classes_can_be_mixed_with_abstract_base_classes() -> None:
    class Mixed(blockstore.Bucket, abc.ABC):
        pass

    assert "put" in dir(Mixed)
