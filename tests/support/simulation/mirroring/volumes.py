"""A workload and a model for each kind of volume.

Every change is atomic and uses the public API. The model computes the content after a change without asking
the store, so the contents that a volume has ever had are known independently of the code under test.
"""

from __future__ import annotations

import copy
import random
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

from blockstore import aio
from blockstore.ids import KiB
from blockstore.models.block import BLOCK_BYTES, SPAN_BYTES
from tests.support.simulation.mirroring.sites import VOLUME
from tests.support.simulation.trees import PosixTreeModel, content_of

TIMEOUT_SECONDS = 120.0
SIZES = (9, 9, 200, 200, 3 * KiB, 6 * KiB, 70 * KiB)
"""Sizes of values. None is empty, so that equal bytes imply the same write."""

Content = Mapping[str, bytes | None]
"""What a reader sees: the bytes of each object, file or block. A directory is None."""


@dataclass(frozen=True)
class Moment:
    """The state of a volume at one point in time. `state` also holds what readers do not compare."""

    content: Content
    state: Any = None


@dataclass(frozen=True)
class PlannedChange:
    """A change that has not been sent yet, and the moment that it leads to."""

    text: str
    execute: Callable[[], Awaitable[object]]
    after: Moment


class VolumeModel(ABC):
    """Creates, changes and reads one kind of volume."""

    kind: str
    empty = Moment({})

    @abstractmethod
    async def create(self, store: aio.Store, policy: str) -> None: ...

    @abstractmethod
    async def open(self, store: aio.Store, *, writable: bool) -> Any: ...

    @abstractmethod
    def plan_change(self, volume: Any, before: Moment, rng: random.Random) -> PlannedChange: ...

    @abstractmethod
    async def read(self, volume: Any) -> Content:
        """Read a volume or one of its snapshots completely."""


class BucketModel(VolumeModel):
    kind = "bucket"
    NAMES = "abcdefgh"

    async def create(self, store: aio.Store, policy: str) -> None:
        await store.create_bucket(VOLUME, policy=policy, timeout=TIMEOUT_SECONDS)

    async def open(self, store: aio.Store, *, writable: bool) -> aio.Bucket:
        return await store.bucket(VOLUME, timeout=TIMEOUT_SECONDS)

    def plan_change(self, volume: aio.Bucket, before: Moment, rng: random.Random) -> PlannedChange:
        content = dict(before.content)
        name, other = rng.sample(self.NAMES, 2)
        action = rng.choice(["put", "put", "delete", "rename", "copy"]) if name in content else "put"
        args: tuple[object, ...] = (name, other)
        if action == "put":
            content[name] = rng.randbytes(rng.choice(SIZES))
            args = (name, content[name])
        elif action == "delete":
            del content[name]
            args = (name,)
        else:
            content[other] = content.pop(name) if action == "rename" else content[name]
        execute = partial(getattr(volume, action), *args, timeout=TIMEOUT_SECONDS)
        return PlannedChange(f"{action} {name}", execute, Moment(content))

    async def read(self, volume: aio.Bucket) -> Content:
        names = [info.name async for info in volume.list(timeout=TIMEOUT_SECONDS)]
        return {name: await volume.get(name, timeout=TIMEOUT_SECONDS) for name in names}


class DeviceModel(VolumeModel):
    """A device of two spans, of which the first blocks are used."""

    kind = "block"
    N_SPANS, N_BLOCKS = 2, 5

    async def create(self, store: aio.Store, policy: str) -> None:
        size = self.N_SPANS * SPAN_BYTES
        await store.create_block_device(VOLUME, size, policy=policy, timeout=TIMEOUT_SECONDS)

    async def open(self, store: aio.Store, *, writable: bool) -> aio.BlockDevice:
        return await store.block_device(VOLUME, writable=writable, timeout=TIMEOUT_SECONDS)

    def plan_change(self, volume: aio.BlockDevice, before: Moment, rng: random.Random) -> PlannedChange:
        span, block, choice = rng.randrange(self.N_SPANS), rng.randrange(self.N_BLOCKS), rng.random()
        data, start = rng.randbytes(BLOCK_BYTES), span * SPAN_BYTES
        content = dict(before.content)
        if choice < 0.04:  # A whole span replaces its blocks.
            content |= {f"{span}.{index}": data for index in range(self.N_BLOCKS)}
            whole = (data * self.N_BLOCKS).ljust(SPAN_BYTES, b"\1")
            execute = partial(volume.write, start, whole, timeout=TIMEOUT_SECONDS)
        elif choice < 0.25:
            content.pop(f"{span}.{block}", None)
            offset = start + block * BLOCK_BYTES
            execute = partial(volume.discard, offset, BLOCK_BYTES, timeout=TIMEOUT_SECONDS)
        else:
            content[f"{span}.{block}"] = data
            execute = partial(volume.write, start + block * BLOCK_BYTES, data, timeout=TIMEOUT_SECONDS)
        return PlannedChange(f"{execute.func.__name__} {span}.{block}", execute, Moment(content))

    async def read(self, volume: aio.BlockDevice) -> Content:
        content = {}
        for span in range(self.N_SPANS):
            data = await volume.read(span * SPAN_BYTES, self.N_BLOCKS * BLOCK_BYTES, timeout=TIMEOUT_SECONDS)
            for index in range(self.N_BLOCKS):
                block = data[index * BLOCK_BYTES : (index + 1) * BLOCK_BYTES]
                if block != bytes(BLOCK_BYTES):
                    content[f"{span}.{index}"] = block
        return content


class TreeModel(VolumeModel):
    """A tree with hard links, so that an inode number that is assigned twice changes the content."""

    kind = "tree"
    empty = Moment({}, PosixTreeModel())
    ACTIONS = ("write", "write", "write", "mkdir", "unlink", "rmdir", "link", "rename")

    async def create(self, store: aio.Store, policy: str) -> None:
        await store.create_file_tree(VOLUME, policy=policy, timeout=TIMEOUT_SECONDS)

    async def open(self, store: aio.Store, *, writable: bool) -> aio.FileTree:
        return await store.file_tree(VOLUME, timeout=TIMEOUT_SECONDS)

    def plan_change(self, volume: aio.FileTree, before: Moment, rng: random.Random) -> PlannedChange:
        while True:
            action = rng.choice(self.ACTIONS)
            n_paths = 2 if action in ("link", "rename") else 1
            paths = ["/".join(rng.choices("abcd", k=rng.choice([1, 1, 2]))) for _ in range(n_paths)]
            data = [rng.randbytes(rng.choice(SIZES))] if action == "write" else []
            model = copy.deepcopy(before.state)
            try:
                getattr(model, action)(*paths, *data)
            except OSError:
                continue
            if model.content() != before.content:
                args = [*(f"/{path}" for path in paths), *data]
                execute = partial(getattr(volume, action), *args, timeout=TIMEOUT_SECONDS)
                return PlannedChange(f"{action} {' '.join(paths)}", execute, Moment(model.content(), model))

    async def read(self, volume: aio.FileTree) -> Content:
        return await content_of(volume, "/")


MODELS: dict[str, VolumeModel] = {model.kind: model for model in (BucketModel(), DeviceModel(), TreeModel())}
