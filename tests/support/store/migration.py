"""A store with every kind of volume, and a description of all that a migration must keep."""

from __future__ import annotations

import hashlib
import random

from blockstore.codec.snapshot_slots import is_kept_snapshot, is_mirroring_snapshot
from blockstore.ids import MiB


def fill(store, n_objects: int = 10) -> None:
    rng = random.Random(1)
    bucket, tree = store.create_bucket("photos"), store.create_file_tree("home")
    bucket.snapshot("empty")
    device = store.create_block_device("disk", 4 * MiB)
    tree.mkdir("/ö d")
    for label in ("one", "two", ""):
        for number in range(n_objects):
            data = rng.randbytes(rng.choice((0, 100, 5_000, 200_000)))
            bucket.put(f"cats/{rng.randrange(2 * n_objects)}", data, metadata={"n": str(number)})
        tree.write(f"/ö d/f{label}", rng.randbytes(MiB + 5))
        tree.link(f"/ö d/f{label}", f"/link{label}")
        tree.chmod("/linkone", 0o600 + len(label))
        device.write(rng.randrange(3 * MiB), rng.randbytes(70_000))
        for volume in (bucket, tree, device) if label else ():
            volume.snapshot(label)
    bucket.hold_snapshot("one")
    bucket.clone("one", "clone").put("own", b"only in the clone")
    bucket.rollback("one")
    bucket.put("large", rng.randbytes(5 * MiB))


def describe(store) -> dict:
    kinds = (
        (store.buckets, store.bucket, _describe_bucket),
        (store.file_trees, store.file_tree, _describe_tree),
        (store.block_devices, store.block_device, lambda device: _digest(device.read(0, device.size))),
    )
    contents = {}
    for list_views, open_volume, describe_state in kinds:
        for view in list_views():
            volume = open_volume(view.name)
            contents[view.name] = describe_state(volume)
            for snapshot in volume.snapshots():
                record = snapshot._record if view.kind == "tree" else snapshot
                if not is_mirroring_snapshot(record.name) and not is_kept_snapshot(record.name):
                    contents[view.name, record.name] = record.created, record.held, describe_state(snapshot)
    return contents


def _describe_bucket(bucket) -> list:
    entries = list(bucket.list())
    return list(zip(entries, map(_digest, bucket.read_many([entry.name for entry in entries])), strict=True))


def _describe_tree(tree) -> dict:
    files = {}
    for path in (f"{folder}/{name}" for folder, _, names in tree.walk() for name in names):
        stat = tree.stat(path)
        attributes = stat.st_ino, stat.st_mode, stat.st_nlink, stat.st_mtime_ns, stat.st_ctime_ns
        files[path] = attributes, tree.etag(path), _digest(tree.read(path))
    return files


def _digest(data) -> str:
    return hashlib.sha256(data).hexdigest()
