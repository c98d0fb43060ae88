"""Random histories of writes, backups, restores and rebuilds, compared with a model, for each kind of volume.

Writing continues after every restore, and most values differ only in bytes that leave their CRC-32C equal."""

from __future__ import annotations

import random
from contextlib import ExitStack

import pytest

import blockstore
from blockstore.ids import KiB, MiB
from tests.support.backup.own_store import repository, select_store
from tests.support.command_line import command
from tests.support.equal_checksums import checksummed

__all__ = ["command", "repository", "select_store"]

BLOCK = 4 * KiB
SIZES = (BLOCK, 100 * KiB, MiB + 2 * BLOCK)
DEVICE_BYTES = 2 * MiB


def random_value(rng):
    size = rng.choice(SIZES)
    return b"x" * (size - BLOCK) + checksummed(rng.getrandbits(32))


class BucketModel:
    def __init__(self, store):
        store.create_bucket("bucket")
        self.content = {}

    def open(self, store, name="bucket"):
        return store.bucket(name)

    def change(self, store, rng):
        bucket, name = self.open(store), f"object-{rng.randrange(4)}"
        if name not in self.content:
            self.content[name] = random_value(rng)
        elif rng.random() < 0.2:
            del self.content[name]
            bucket.delete(name)
            return
        else:
            self.content[name] = self.content[name][:-BLOCK] + checksummed(rng.getrandbits(32))
        bucket.put(name, self.content[name])

    def read(self, volume):
        return {info.name: volume.get(info.name) for info in volume.list()}


class DeviceModel:
    def __init__(self, store):
        store.create_block_device("device", DEVICE_BYTES)
        self.content = {"": bytes(DEVICE_BYTES)}

    def open(self, store, name="device"):
        return store.block_device(name, writable=True)

    def change(self, store, rng):
        offset, size = rng.choice([(0, BLOCK), (BLOCK, BLOCK), (MiB, BLOCK), (MiB, MiB)])
        data, old = checksummed(rng.getrandbits(32), size), self.content[""]
        self.open(store).write(offset, data)
        self.content[""] = old[:offset] + data + old[offset + size :]

    def read(self, volume):
        return {"": volume.read(0, DEVICE_BYTES)}


class TreeModel:
    def __init__(self, store):
        store.create_file_tree("tree")
        self.content = {}

    def open(self, store, name="tree"):
        return store.file_tree(name)

    def change(self, store, rng):
        tree, choice = self.open(store), rng.random()
        if choice < 0.4 or not self.content:
            name = f"file-{rng.getrandbits(32)}"
            self.content[name] = random_value(rng)
            tree.write(f"/{name}", self.content[name])
            return
        name = rng.choice(sorted(self.content)[:3])
        if choice < 0.5:
            del self.content[name]
            tree.unlink(f"/{name}")
            return
        data = checksummed(rng.getrandbits(32))
        with tree.open(f"/{name}", "r+b") as file:
            file.seek(len(self.content[name]) - BLOCK)
            file.write(data)
        self.content[name] = self.content[name][:-BLOCK] + data

    def read(self, volume):
        assert volume.check() == ([], 0)
        return {name: volume.read(f"/{name}") for name in volume.listdir("/")}


MODELS = {"bucket": BucketModel, "device": DeviceModel, "tree": TreeModel}


@pytest.mark.parametrize("seed", [1, 2])
@pytest.mark.parametrize("name", MODELS)
def test_every_backup_restores_what_was_written(command, repository, tmp_path, monkeypatch, name, seed):
    rng = random.Random(seed)
    versions = {}

    def write_and_back_up():
        for _ in range(rng.randrange(3, 9)):
            model.change(store, rng)
        assert model.read(model.open(store)) == model.content
        versions[command("backup", "run", repository, "--json").json()["version"]] = dict(model.content)

    with ExitStack() as stack:
        store = stack.enter_context(blockstore.open(tmp_path / "store"))
        model = MODELS[name](store)
        write_and_back_up()
        events = ["restore", "rebuild", "rollback", "drop snapshots", "nothing"] * 2
        rng.shuffle(events)
        for step, event in enumerate(events):
            if event == "restore":
                version = rng.choice(list(versions))
                command("backup", "restore", repository, f"{name}:", f"{name}:", "--at", version, "--yes")
                model.content = dict(versions[version])
            elif event == "rebuild":
                stack.close()
                monkeypatch.setenv("BLOCKSTORE", str(tmp_path / f"store-{step}"))
                store = stack.enter_context(blockstore.open(tmp_path / f"store-{step}"))
                command("backup", "rebuild", repository, "--yes")
            elif event == "rollback":
                saved = dict(model.content)
                model.open(store).snapshot(f"step-{step}")
                for _ in range(4):
                    model.change(store, rng)
                model.open(store).rollback(f"step-{step}")
                model.content = saved
            elif event == "drop snapshots":
                for snapshot in model.open(store).snapshots():
                    model.open(store).delete_snapshot(getattr(snapshot, "_record", snapshot).name)
            assert model.read(model.open(store)) == model.content, (step, event)
            write_and_back_up()

        for index, (version, content) in enumerate(versions.items()):
            command("backup", "restore", repository, f"{name}:", f"copy-{index}:", "--at", version)
            assert model.read(model.open(store, f"copy-{index}")) == content, version
