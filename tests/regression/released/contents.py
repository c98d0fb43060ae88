"""What the stores in this folder hold, and whether all of it is read back.

A manifest names each view of a volume ("" is its present state, else a snapshot) and the SHA-256 of every
object or device in it.
"""

from __future__ import annotations

import hashlib
import random
from collections.abc import Sequence
from typing import NotRequired, TypedDict

import blockstore

SIZES = (0, 1, 100, 4096, 65_537, 131_072, 131_073, 1_500_001)
"""Up to 131,072 bytes go through the journal, more go past it."""

OBJECTS = 120
DEVICE_BYTES = 16 << 20
DURABLE = 50
"""Objects that were acknowledged before the daemon of a store was killed."""

OWN = ("written by", "before the kill")
"""How objects begin that no manifest names."""


class Manifest(TypedDict):
    buckets: dict[str, dict[str, dict[str, str]]]  # bucket, view, object
    devices: dict[str, dict[str, str]]  # device, view
    trees: NotRequired[dict[str, dict[str, dict[str, str]]]]  # tree, view, path
    schedules: NotRequired[list[str]]  # volumes that have one


def _sha(data: bytes | bytearray) -> str:
    return hashlib.sha256(data).hexdigest()


def _shas(objects: dict[str, bytes]) -> dict[str, str]:
    return {name: _sha(data) for name, data in objects.items()}


def _patterned(rng: random.Random, n_bytes: int) -> bytes:
    """They compress well, and no two are alike."""
    return (rng.randbytes(32) * (n_bytes // 32 + 1))[:n_bytes]


# --- writing


def fill(store: blockstore.Store, policies: Sequence[str | None]) -> Manifest:
    """Everything that a release can keep, once under each policy (None: the store's own choice)."""
    rng = random.Random(20261220)
    manifest = Manifest(buckets={}, devices={})
    for number, policy in enumerate(policies):
        manifest["buckets"] |= _fill_bucket(store, number, policy, rng)
        manifest["devices"][f"disk{number}"] = _fill_device(store, number, policy, rng)
    return manifest


def _fill_bucket(
    store: blockstore.Store, number: int, policy: str | None, rng: random.Random
) -> dict[str, dict[str, dict[str, str]]]:
    bucket = store.create_bucket(f"bucket{number}", policy=policy)
    names = [f"dir {i % 5}/ö{i:03}" for i in range(OBJECTS)]
    now = {name: _patterned(rng, rng.choice(SIZES)) for name in names}
    for i, name in enumerate(names):
        bucket.put(name, now[name], metadata={"n": str(i)})
    bucket.snapshot("one")
    one = dict(now)
    for name in names[::3]:
        now[name] = b"again " + _patterned(rng, 3000)
        bucket.put(name, now[name])
    for name in names[1::7]:
        bucket.delete(name)
        del now[name]
    with bucket.batch() as batch:
        for i in range(30):
            now[f"batch/{i}"] = b"b%d" % i
            batch.put(f"batch/{i}", b"b%d" % i)
    bucket.snapshot("two")
    bucket.hold_snapshot("two")
    two = dict(now)
    clone = bucket.clone("one", f"clone{number}")
    clone.put("only in the clone", b"yes")
    bucket.put("after two", b"later")
    now["after two"] = b"later"
    return {
        bucket.name: {"one": _shas(one), "two": _shas(two), "": _shas(now)},
        clone.name: {"": _shas(one | {"only in the clone": b"yes"})},
    }


def _fill_device(
    store: blockstore.Store, number: int, policy: str | None, rng: random.Random
) -> dict[str, str]:
    device = store.create_block_device(f"disk{number}", DEVICE_BYTES, policy=policy)
    image = bytearray(DEVICE_BYTES)

    def write(offset: int, data: bytes) -> None:
        device.write(offset, data)
        image[offset : offset + len(data)] = data

    for _ in range(40):
        write(rng.randrange(15 << 20), _patterned(rng, rng.choice((1, 512, 4096, 70_000, 1 << 20))))
    device.snapshot("s")
    snapshot = _sha(image)
    device.discard(1 << 20, 3 << 20)
    image[1 << 20 : 4 << 20] = bytes(3 << 20)
    write(123, b"after the snapshot")
    return {"s": snapshot, "": _sha(image)}


def durable(number: int) -> tuple[str, bytes]:
    """An object that is written before a kill."""
    return f"before the kill/{number}", b"durable %d" % number


# --- reading


def check(store: blockstore.Store, manifest: Manifest) -> None:
    """Nothing is missing, nothing is new, and every byte is as it was."""
    for name, views in manifest["buckets"].items():
        bucket = store.bucket(name)
        for view, expected in views.items():
            at = bucket.at(view) if view else bucket
            names = [entry.name for entry in at.list() if not entry.name.startswith(OWN)]
            assert sorted(names) == sorted(expected), f"the names in {name}@{view}"
            for one, data in zip(names, at.read_many(names), strict=True):
                assert _sha(data) == expected[one], f"{name}@{view}:{one}"
    for name, images in manifest["devices"].items():
        device = store.block_device(name)
        for view, sha in images.items():
            image = (device.at(view) if view else device).read(0, DEVICE_BYTES)
            assert _sha(image) == sha, f"{name}@{view}"
    for name, views in manifest.get("trees", {}).items():
        _check_tree(store.file_tree(name), views)
    assert [schedule.name for schedule in store.schedules()] == manifest.get("schedules", [])


def _check_tree(tree: blockstore.FileTree, views: dict[str, dict[str, str]]) -> None:
    for view, expected in views.items():
        at = tree.at(view) if view else tree
        assert {path: _sha(at.read(path)) for path in expected} == expected, view
    assert tree.readlink("/d0/sub ö/link") == "f0.bin"
    assert tree.stat("/d0/sub ö/f0.bin").st_mode & 0o777 == 0o640
    assert tree.stat("/d1/hard").st_nlink == 2
