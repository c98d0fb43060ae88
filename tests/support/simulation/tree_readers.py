"""Readers of a large file race with every kind of change by another client (invariant 26).

A read may fail, or return only blocks that the file has held at their offsets since the reader opened it. If
all changes meanwhile were atomic, it returns one complete version. `held_files.py` checks when a read
must not fail.
"""

import errno
import os
import random
from contextlib import suppress
from functools import partial
from unittest.mock import patch

import trio

from blockstore.errors import BlockStoreError
from blockstore.gateway.fuse import protocol as p
from blockstore.gateway.fuse.protocol import FuseOp
from blockstore.ids import KiB, MiB
from blockstore.models.tree import BLOCK_BYTES
from blockstore.trees import orphans
from blockstore.trees.content import reading
from tests.support.simulation.mounts import mounted_tree
from tests.support.simulation.scenario import run

PATH, SIZE, PIECE_BYTES = "/f", 3 * MiB + 512 * KiB, 768 * KiB
N_CHANGES = 12
WAIT = {"timeout": 60.0}


class FileHistory:
    """Changes the file, and records each content before it can become visible."""

    CHANGES = (
        "write", "write_small", "rename_over", "unlink", "unlink_open", "expire", "restore",
        "truncate", "overwrite", "append", "rollback",
    )  # fmt: skip

    def __init__(self, tree):
        self.tree, self.contents, self._is_atomic = tree, [b""], [True]
        self._snapshot, self._n_fills = None, 0
        self.n_finished = 0

    def _fill(self, n_bytes):
        self._n_fills += 1
        return bytes([self._n_fills % 255 + 1]) * n_bytes

    def _expect(self, content, *, is_atomic=True):
        self.contents.append(content)
        self._is_atomic.append(is_atomic)
        return content

    async def change(self, name):
        await getattr(self, name)()
        self.n_finished = len(self.contents) - 1

    def check(self, data, first, reader):
        """Check the result of a reader that began when `n_finished` was `first`."""
        held = self.contents[first:]
        if data in held:
            return
        assert not all(self._is_atomic[first + 1 :]), f"{reader} read no version, but {describe(data)}"
        for start in range(0, len(data), BLOCK_BYTES):
            block = data[start : start + BLOCK_BYTES]
            assert any(content.startswith(block, start) for content in held), (
                f"{reader} read bytes at {start} that the file never held: {describe(data)}"
            )

    async def snapshot(self):
        name = f"s{len(self.contents)}"
        await self.tree.snapshot(name, exist_ok=True, **WAIT)
        self._snapshot = name, self.contents[-1]

    async def write(self):
        await self.tree.write(PATH, self._expect(self._fill(SIZE)), **WAIT)

    async def write_small(self):
        await self.tree.write(PATH, self._expect(self._fill(900 * KiB)), **WAIT)

    async def rename_over(self):
        await self.tree.write("/new", self._expect(self._fill(SIZE)), **WAIT)
        await self.tree.rename("/new", PATH, **WAIT)

    async def unlink(self):
        await self.tree.unlink(PATH, **WAIT)
        await self.write()

    async def unlink_open(self):
        file = await self.tree.open_file(PATH, os.O_RDONLY, **WAIT)
        await self.tree.unlink(PATH, **WAIT)
        assert await file.read(0, 2 * len(self.contents[-1]), **WAIT) == self.contents[-1]
        await file.close(**WAIT)
        await self.write()

    async def expire(self):
        await self.tree.open_file(PATH, os.O_RDONLY, **WAIT)
        await self.tree.unlink(PATH, **WAIT)
        with patch.object(orphans, "ORPHAN_EXPIRY_SECONDS", -1):
            await orphans.reclaim_expired_orphans(self.tree._session, 60.0)
        await self.write()

    async def restore(self):
        self._expect(self._snapshot[1])
        await self.tree.restore(PATH, self._snapshot[0], replace=True, **WAIT)

    async def rollback(self):
        self._expect(self._snapshot[1], is_atomic=False)
        await self.tree.rollback(self._snapshot[0], **WAIT)

    async def truncate(self):
        size = min(len(self.contents[-1]), MiB + 256 * KiB)
        self._expect(self.contents[-1][:size], is_atomic=False)
        await self.tree.truncate(PATH, size, **WAIT)

    async def overwrite(self):
        await self._write_at(8 * KiB, 4 * KiB)

    async def append(self):
        await self._write_at(len(self.contents[-1]), MiB)

    async def _write_at(self, start, n_bytes):
        old, data = self.contents[-1], self._fill(n_bytes)
        self._expect(old[:start] + data + old[start + n_bytes :], is_atomic=False)
        file = await self.tree.open_file(PATH, os.O_WRONLY, **WAIT)
        await file.write(start, memoryview(data), **WAIT)
        await file.close(**WAIT)


def describe(data):
    return f"{len(data)} bytes of the values {list(data[:: 256 * KiB])}"


async def read_by_path(tree, kernel):
    return await tree.read(PATH, **WAIT)


async def read_by_handle(tree, kernel, piece_bytes=1 << 40):
    file, pieces = await tree.open_file(PATH, os.O_RDONLY, **WAIT), []
    try:
        while not pieces or len(pieces[-1]) == piece_bytes:
            pieces.append(await file.read(len(pieces) * piece_bytes, piece_bytes, **WAIT))
    finally:
        await file.close(**WAIT)
    return b"".join(pieces)


async def read_by_mount(tree, kernel, flags=0):
    node = await kernel.look_up(1, PATH[1:])
    handle = p.OPEN_OUT.unpack_from(await kernel.request(FuseOp.OPEN, node, p.OPEN_IN.pack(flags, 0)))[0]
    pieces = []
    try:
        while not pieces or len(pieces[-1]) == PIECE_BYTES:
            request = p.READ_IN.pack(handle, len(pieces) * PIECE_BYTES, PIECE_BYTES, 0, 0, 0, 0)
            pieces.append(await kernel.request(FuseOp.READ, node, request))
    finally:
        with suppress(OSError):  # The reads alone must be right.
            await kernel.close(handle)
    return b"".join(pieces)


READERS = {
    "path": read_by_path,
    "handle": read_by_handle,
    "pieces": partial(read_by_handle, piece_bytes=PIECE_BYTES),
    "mount": read_by_mount,
    "direct": partial(read_by_mount, flags=os.O_DIRECT),
}


async def try_read(history, reader, tree, kernel):
    """Read the file and check the result. Return False after an error that the manual allows."""
    first = history.n_finished
    try:
        data = await READERS[reader](tree, kernel)
    except OSError as error:
        if isinstance(error, BlockStoreError) or error.errno not in (errno.ENOENT, errno.ESTALE):
            raise
        return False
    history.check(data, first, reader)
    return True


def with_readers(work):
    """Call `work` with a history, and with the tree and the mount of another client."""

    async def script(case):
        history = FileHistory(await case.store.create_file_tree("t", **WAIT))
        await history.change("write")
        await history.snapshot()
        machine, done = case.cluster.new_client_machine(), trio.Event()

        async def read():
            async with case.cluster.open_store(machine) as store, mounted_tree(store) as kernel:
                await work(history, await store.file_tree("t", **WAIT), kernel)
            done.set()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(machine.live, read)
            await done.wait()
            nursery.cancel_scope.cancel()

    with patch.object(reading, "SPANS_PER_REQUEST", 1):  # A small file then takes several requests.
        run("replicated(1)", 1, script, {"CHUNK_BYTES_MAX": 16 * MiB, "APPEND_BYTES_MAX": 4 * MiB})


def try_seed(seed):
    """Run one seed, and return the number of reads that succeeded."""
    rng, results = random.Random(seed), []

    async def work(history, tree, kernel):
        async def race(reader):
            await trio.sleep(rng.random() * rng.choice([0.001, 0.02, 0.1]))
            results.append(await try_read(history, reader, tree, kernel))

        for _ in range(N_CHANGES):
            async with trio.open_nursery() as nursery:
                for reader in READERS:
                    nursery.start_soon(race, reader)
                await trio.sleep(rng.random() * 0.03)
                await history.change(rng.choice(history.CHANGES))
            if rng.random() < 0.3:
                await history.snapshot()

    with_readers(work)
    return sum(results)
