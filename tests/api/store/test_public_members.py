"""The public classes expose only what the reference documents."""

import inspect
import re

import pytest
import trio

import blockstore
from blockstore import aio


@pytest.mark.parametrize("module", [blockstore, aio], ids=["blockstore", "aio"])
def test_every_method_and_property_has_a_docstring(module) -> None:
    undocumented = [
        f"{cls.__name__}.{name}"
        for cls in (getattr(module, name) for name in module.__all__)
        if inspect.isclass(cls) and cls.__module__ in ("blockstore", "blockstore.aio")
        for name, member in inspect.getmembers(cls)
        if not name.startswith("_") and (inspect.isfunction(member) or isinstance(member, property))
        if not member.__doc__
    ]
    assert undocumented == []


def find_undocumented_attributes(*instances: object) -> list[str]:
    return [
        f"{type(instance).__name__}.{name}"
        for instance in instances
        for name in vars(instance)
        if not name.startswith("_")
        if not any(re.search(rf"^ +{name}: ", cls.__doc__ or "", re.M) for cls in type(instance).__mro__)
    ]


def test_attributes_of_blocking_objects_are_documented(tmp_path) -> None:
    with blockstore.open(tmp_path / "store") as store:
        bucket, tree = store.create_bucket("bucket"), store.create_file_tree("tree")
        device = store.create_block_device("device", 4096)
        snapshots = bucket.snapshot("s").cached(), device.snapshot("s")
        assert not find_undocumented_attributes(
            store, bucket, bucket.batch(), tree, tree / "file", device, *snapshots
        )


def test_attributes_of_async_objects_are_documented(tmp_path) -> None:
    async def main() -> None:
        async with aio.open(tmp_path / "store") as store:
            bucket, tree = await store.create_bucket("bucket"), await store.create_file_tree("tree")
            device = await store.create_block_device("device", 4096)
            snapshots = await (await bucket.snapshot("s")).cached(), await device.snapshot("s")
            await tree.write("/file", b"")
            assert not find_undocumented_attributes(
                store, bucket, bucket.batch(), tree, await tree.open_file("/file", 0), device, *snapshots
            )

    trio.run(main)
