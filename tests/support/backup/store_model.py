"""A random store with every kind of volume, and a description of all that a rebuild must bring back."""

import hashlib
import re
from contextlib import suppress
from functools import partial
from itertools import count

from blockstore.backup.volume import BackupVolume
from blockstore.ids import KiB, MiB

KINDS = ("bucket", "versioned", "tree", "block")
DEVICE_BYTES = 3 * MiB
OWN_SNAPSHOT = re.compile(r"backup-|(before-)?restore-")


class RandomStore:
    def __init__(self, store, rng):
        self._store, self._rng, self._numbers = store, rng, count()
        self._volumes = [
            ("bucket", store.create_bucket("vol-bucket")),
            ("versioned", store.create_bucket("vol-versioned")),
            ("tree", store.create_file_tree("vol-tree")),
            ("block", store.create_block_device("vol-block", DEVICE_BYTES)),
        ]

    def change_all(self, *, snapshots=False):
        """Change every volume, and take, hold, clone or delete some of its snapshots."""
        rng = self._rng
        for kind, volume in list(self._volumes):
            for _ in range(rng.randrange(2, 9)):
                self._write(kind, volume)
                if rng.random() < 0.3:
                    self._change_snapshots(kind, volume)
            if snapshots:
                volume.snapshot(f"s{next(self._numbers)}")
            if kind == "versioned":  # The first objects and snapshots precede versioning.
                volume.set_versioning()

    def _write(self, kind, volume):
        rng = self._rng
        name, data = rng.choice("abcd"), rng.randbytes(rng.choice([0, 300, 9 * KiB, MiB + 5]))
        if kind == "block":
            start = rng.randrange(DEVICE_BYTES - len(data))
            volume.write(start, data) if rng.random() < 0.8 else volume.discard(start, len(data))
        elif kind == "tree":
            if not volume.exists(name) or rng.random() < 0.4:
                volume.write(name, data)
            elif rng.random() < 0.4:
                volume.rename(name, rng.choice("abcd")) if rng.random() < 0.5 else volume.unlink(name)
            else:
                with volume.open(name, "r+b") as file:
                    file.seek(rng.randrange(2 * MiB))
                    file.write(data[: 5 * KiB])
        elif rng.random() < 0.75:
            volume.put(name, data, metadata={"n": str(next(self._numbers))})
        elif kind == "versioned" and rng.random() < 0.5 and (versions := list(volume.versions(name))):
            volume.delete_version(name, rng.choice(versions).id)
        else:
            volume.delete(name, missing_ok=True)

    def _change_snapshots(self, kind, volume):
        rng = self._rng
        named = list_snapshots(self._store, volume)
        action, chosen = rng.random(), rng.choice(named) if named else None
        if chosen is None or action < 0.55:
            volume.snapshot(f"s{next(self._numbers)}")
        elif action < 0.75:
            volume.release_snapshot(chosen.name) if chosen.held else volume.hold_snapshot(chosen.name)
        elif action < 0.85 and len(self._volumes) < 6:
            name = f"clone-{next(self._numbers)}x"
            clone = volume.clone(chosen.name, name)
            self._volumes.append(
                (kind, self._store.block_device(name, writable=True) if kind == "block" else clone)
            )
        elif not chosen.held:
            volume.delete_snapshot(chosen.name)


def list_snapshots(store, volume):
    views = (*store.buckets(), *store.file_trees(), *store.block_devices())
    records = BackupVolume(
        store._bridge, next(view for view in views if view.name == volume.name)
    ).snapshots()
    return [record for record in records if not OWN_SNAPSHOT.match(record.name)]


def digest(data):
    return hashlib.sha256(data).hexdigest()


def describe_objects(view):
    return [(info.name, info.metadata, info.modified, digest(view.get(info.name))) for info in view.list()]


def describe_files(view, damage_errors=()):
    def read(path):
        with suppress(*damage_errors):
            return digest(view.read(path))
        return "damaged"

    return [(entry.name, entry.stat()[:], read(entry.path)) for entry in view.scandir("/")]


def describe_blocks(view):
    return digest(view.read(0, view.size))


def describe_history(bucket):
    return [
        (each.name, each.id, each.is_current, each.info and digest(bucket.get(each.name, version=each.id)))
        for each in bucket.versions("")
    ]


def describe_store(store, damage_errors=()):
    """Return the content of each volume by its name, and of each snapshot by `VOLUME@SNAPSHOT`.

    A tree's file whose read raises one of `damage_errors` differs from every intact file.
    """
    description = {}
    for views, open_volume, describe in (
        (store.buckets(), store.bucket, describe_objects),
        (store.file_trees(), store.file_tree, partial(describe_files, damage_errors=damage_errors)),
        (store.block_devices(), store.block_device, describe_blocks),
    ):
        for view in views:
            volume = open_volume(view.name)
            is_versioned = describe is describe_objects and volume.versioning().state != "off"
            description[view.name] = describe(volume), is_versioned and describe_history(volume)
            for each in list_snapshots(store, volume):
                content = describe(volume.at(each.name))
                description[f"{view.name}@{each.name}"] = each.created, each.held, content
    return description


def find_differences(expected, actual):
    return sorted(name for name in expected.keys() | actual.keys() if expected.get(name) != actual.get(name))
