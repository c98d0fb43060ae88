"""After a crash of real daemons, no damage to one disk loses a write, and redundancy is restored.

One cluster holds a volume of each kind under each policy. A journal lives on only three of the six disks, so
each case crashes the cluster repeatedly, until the damage has hit the open journal of every volume.
"""

from __future__ import annotations

import random
import shutil
from contextlib import suppress
from pathlib import Path

import pytest

import blockstore
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.ids import KiB, MiB
from blockstore_cli.dev import wait_until_settled
from chaos.file_damage import (
    DAMAGES,
    Damage,
    FragmentFile,
    copy_file,
    copy_fragments,
    damage_fragment,
    read_fragments,
)
from tests.support.processes.disk_damage import crash, disk_of, scrub, wait_for_full_redundancy

POLICIES = {"copies": "replicated(3)", "coded": "ec(4,2)"}
SILENT: tuple[Damage, ...] = ("zeroed", "truncated", "flipped")
"""The kinds of damage that only reading a fragment may reveal."""
DEVICE_BYTES = 4 * MiB
BLOCK_BYTES = 4 * KiB
CRASHES_MAX = 8

Target = tuple[str, str]
"""A volume's name and the kind of its fragment: "journal" if that is open, "data" or "sealed journal"."""


class Volumes:
    """Four volumes of one policy, and the contents that their acknowledged writes have produced."""

    def __init__(self, store: blockstore.Store, label: str, rng: random.Random) -> None:
        policy, self._rng = POLICIES[label], rng
        self._small = store.create_bucket(f"small-{label}", policy=policy)
        self._large = store.create_bucket(f"large-{label}", policy=policy)
        self._tree = store.create_file_tree(f"tree-{label}", policy=policy)
        self._device = store.create_block_device(f"device-{label}", DEVICE_BYTES, policy=policy)
        self._objects: dict[str, dict[str, bytes]] = {self._small.name: {}, self._large.name: {}}
        self._files: dict[str, bytes] = {}
        self._image = bytearray(DEVICE_BYTES)
        self._n_batches = 0

    def write(self) -> None:
        """Add and overwrite data in each volume. Each one's last write is not repeated by the next batch."""
        rng = self._rng
        self._n_batches += 1
        names = ["overwritten", *(f"{self._n_batches}-{number}" for number in range(20))]
        for bucket, size, n_objects in ((self._small, 100, len(names)), (self._large, 600 * KiB, 2)):
            for name in names[:n_objects]:
                value = self._objects[bucket.name][name] = rng.randbytes(size)
                bucket.put(name, value)
        for name, size in zip(names, (300 * KiB, 300 * KiB, 100, 5 * KiB, 100), strict=False):
            self._files[name] = rng.randbytes(size)
            self._tree.write(f"/{name}", self._files[name])
        for size in (MiB, *[BLOCK_BYTES] * 10):
            offset, data = rng.randrange(0, DEVICE_BYTES, size), rng.randbytes(size)
            self._device.write(offset, data)
            self._image[offset : offset + size] = data

    def verify(self, store: blockstore.Store) -> None:
        """Read everything through `store`, which must not have cached any of it."""
        for name, objects in self._objects.items():
            bucket = store.bucket(name)
            assert {entry.name for entry in bucket.list()} == objects.keys(), name
            assert [key for key, value in objects.items() if bucket.get(key) != value] == [], name
        tree = store.file_tree(self._tree.name)
        assert [name for name, data in self._files.items() if tree.read(f"/{name}") != data] == [], tree.name
        is_intact = store.block_device(self._device.name).read(0, DEVICE_BYTES) == self._image
        assert is_intact, self._device.name


def copy_disk(disk: Path, copy: Path) -> None:
    """Copy the directory of a disk whose node is running."""
    shutil.rmtree(copy, ignore_errors=True)
    (copy / "fragments").mkdir(parents=True)
    for path in disk.rglob("*"):
        with suppress(FileNotFoundError, IsADirectoryError):
            copy_file(path, copy / path.relative_to(disk))


def read_in_scope(disk: Path, scope: str) -> list[FragmentFile]:
    """Return the fragments in the scope that hold data."""
    fragments = [fragment for fragment in read_fragments(disk) if scope == "all" or fragment.is_open]
    return [fragment for fragment in fragments if fragment.read_records()]


def find_targets(fragments: list[FragmentFile], names: dict[int, str]) -> set[Target]:
    return {
        (
            names.get(fragment.header.chunk.volume, ""),
            "data" if not fragment.is_journal else "journal" if fragment.is_open else "sealed journal",
        )
        for fragment in fragments
    }


@pytest.mark.timeout(1_800)
@pytest.mark.parametrize("scope", ["open", "all"])
@pytest.mark.parametrize("damage", DAMAGES)
def test_damage_to_one_disk_loses_nothing_and_is_repaired(tmp_path: Path, damage: Damage, scope: str) -> None:
    """The scope "all" covers every fragment file, and for "older" and "missing" the disk's directory."""
    rng, copies = random.Random(f"{damage} {scope}"), tmp_path / "copies"
    is_whole_disk = scope == "all" and damage in ("older", "missing")
    with (
        LocalCluster.create(tmp_path / "cluster", 6, security="plain") as cluster,
        blockstore.connect(cluster.location) as writer,  # stays connected, so that its data chunks stay open
    ):
        wait_until_settled(cluster)
        groups = [Volumes(writer, label, rng) for label in POLICIES]
        names: dict[int, str] = {view.volume: view.name for view in writer.status().volumes}
        assert len(names) == 8
        untouched = {(name, "journal") for name in names.values()}
        untouched |= {(f"large-{label}", "data") for label in POLICIES}
        has_hit_sealed = False
        for _ in range(CRASHES_MAX):
            for volumes in groups:
                volumes.write()
            disk = max(
                map(disk_of, cluster.nodes),
                key=lambda disk: len(find_targets(read_in_scope(disk, scope), names) & untouched),
            )
            if damage == "older" and is_whole_disk:
                copy_disk(disk, copies)
            elif damage == "older":
                copy_fragments(read_in_scope(disk, scope), copies)
            for volumes in groups:
                volumes.write()
            crash(cluster)

            fragments = read_in_scope(disk, scope)
            untouched -= find_targets(fragments, names)
            has_hit_sealed |= any(not fragment.is_open for fragment in fragments)
            print(f"{disk.parent.name}: damaging {len(fragments)} fragments; remaining: {sorted(untouched)}")
            if is_whole_disk:
                shutil.rmtree(disk)
                if damage == "older":
                    copies.rename(disk)
            else:
                for fragment in fragments:
                    damage_fragment(fragment, damage, rng, copies)

            cluster.start()
            wait_until_settled(cluster)
            with blockstore.connect(cluster.location) as reader:
                for volumes in groups:
                    volumes.verify(reader)
                if damage in SILENT:
                    scrub(cluster, reader)
                wait_for_full_redundancy(cluster, reader)
            if not untouched and has_hit_sealed == (scope == "all"):
                break
        assert not untouched
        assert has_hit_sealed == (scope == "all")
        with blockstore.connect(cluster.location) as reader:  # Repair has changed nothing.
            for volumes in groups:
                volumes.verify(reader)
