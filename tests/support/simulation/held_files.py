"""Mounts keep files open while others remove them: `python -m tests.support.simulation.held_files`.

Mounts are paused, killed and taken over, and owners die. No read may return wrong bytes. A mount whose hold
exists gets every byte until it closes the file, whatever happens. Without faults, every mount gets its hold.
In the end, no data remains beyond the expiry, and none at all unless a mount has died.
"""

import argparse
import errno
import os
import random
import time
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from unittest.mock import patch

import trio

from blockstore.codec.messages import ListKeys
from blockstore.gateway.fuse import protocol as p
from blockstore.gateway.fuse.cache.open_file import OpenFile
from blockstore.gateway.fuse.protocol import FuseOp
from blockstore.gateway.fuse.state import FuseFileHandle
from blockstore.ids import KiB, MiB
from blockstore.models.tree import HOLD_KEYS, inode_key, orphan_key
from blockstore.trees import orphans
from tests.support.simulation.mounts import mounted_tree
from tests.support.simulation.scenario import run

WAIT = {"timeout": 120.0}
SIZES = (200 * KiB, 2 * MiB + KiB, 5 * MiB)
FAULTS = ("pause", "kill", "takeover", "failover")
SETTINGS = {"CHUNK_BYTES_MAX": 16 * MiB, "APPEND_BYTES_MAX": 4 * MiB}


@dataclass
class Descriptor:
    handle: int
    ino: int
    content: bytes
    is_promised: bool = False  # The mount has held the file.


class SimMount:
    """A mount on its own machine. Its requests run there, so that they pause and die with it."""

    def __init__(self, cluster, nursery, number, *, is_fixed=False):
        self._cluster, self._nursery, self._salt, self._is_fixed = cluster, nursery, number + 2, is_fixed
        self.descriptors = []

    async def start(self):
        self.machine, self._tasks = self._cluster.new_client_machine(), None
        is_ready = trio.Event()

        async def serve():
            async with (
                self._cluster.open_store(self.machine) as store,
                mounted_tree(store, is_fixed=self._is_fixed) as self.kernel,
                trio.open_nursery() as self._tasks,
            ):
                self.state = self.kernel._operations._state
                self.state.tree.names.lock_owner_salt = self._salt
                is_ready.set()
                await trio.sleep_forever()

        self._nursery.start_soon(self.machine.live, serve)
        await is_ready.wait()

    async def call(self, work, *arguments):
        """Return the result of `work` on the mount's machine, or its OSError."""
        send, receive = trio.open_memory_channel(1)

        async def run_there():
            try:
                send.send_nowait(await work(*arguments))
            except OSError as error:
                send.send_nowait(error)

        self._tasks.start_soon(run_there)
        return await receive.receive()

    async def open(self, name, contents, directory=1):
        for _ in range(2):  # The kernel repeats the lookup once.
            ino = await self.kernel.look_up(directory, name)
            with suppress(OSError):
                reply = await self.kernel.request(FuseOp.OPEN, ino, p.OPEN_IN.pack(os.O_RDONLY, 0))
                self.descriptors.append(Descriptor(p.OPEN_OUT.unpack_from(reply)[0], ino, contents[ino]))
                return

    async def read(self, descriptor):
        pieces = []
        for start in range(0, len(descriptor.content), MiB):
            request = p.READ_IN.pack(descriptor.handle, start, MiB, 0, 0, 0, 0)
            pieces.append(await self.kernel.request(FuseOp.READ, descriptor.ino, request))
        return b"".join(pieces)

    async def close(self, descriptor):
        self.descriptors.remove(descriptor)
        await self.kernel.close(descriptor.handle)

    def note_promises(self):
        for descriptor in self.descriptors:
            descriptor.is_promised |= self.state.access.holds.is_held(descriptor.ino)

    async def kill(self):
        self.machine.kill()
        await self.machine.ended()
        self._salt, self.descriptors = self._salt + 1_000, []
        await self.start()

    async def take_over(self):
        """Replace the server by one with the same identity that reopens the files, as under `--export`."""
        self.note_promises()
        keys = {each.ino: self.state.nodes.find(each.ino).storage_key for each in self.descriptors}
        self.machine.kill()
        await self.machine.ended()
        await self.start()
        for descriptor in list(self.descriptors):
            assert await self.call(self._reopen, descriptor, keys[descriptor.ino]) is None

    async def _reopen(self, descriptor, storage_key):
        state, ino = self.state, descriptor.ino
        keys = storage_key, inode_key(ino), orphan_key(ino)
        for key, seen in zip(keys, await state.access.fetch(keys), strict=True):
            if seen is not None and seen.inode.ino == ino:
                node = state.nodes.note(state.access, seen.inode, key)
                node.file = node.file or OpenFile(state.access, node, *seen)
                node.file.n_open += 1
                state.files.add(node.file)
                await state.access.note_storage_key(node, key)
                descriptor.handle = state.add_handle(FuseFileHandle(node, node.file, os.O_RDONLY))
                return
        assert not descriptor.is_promised, f"file {ino} was deleted although a mount held it"
        self.descriptors.remove(descriptor)


class HeldFiles:
    """One run: a tree, three mounts of which one is read-only, and the content of every file."""

    def __init__(self, case, tree, mounts, rng):
        self._case, self.tree, self.mounts, self._rng = case, tree, mounts, rng
        self.contents, self.counts = {}, Counter()

    async def create(self, name, size=None):
        """Create a file. The largest ones end with a hole."""
        size = size or self._rng.choice(SIZES)
        data = self._rng.randbytes(KiB) * (min(size, SIZES[1]) // KiB)
        await self.tree.write(f"/{name}", data, **WAIT)
        await self.tree.truncate(f"/{name}", size, **WAIT)
        self.contents[(await self.tree.stat(f"/{name}", **WAIT)).st_ino] = data.ljust(size, b"\0")

    async def open(self, mount, name="f"):
        await mount.call(mount.open, name, self.contents)

    async def remove(self, how, mount):
        if how == "unlink":
            await self.tree.unlink("/f", **WAIT)
        elif how == "rename":
            await self.tree.rename("/new", "/f", **WAIT)
        elif how == "mount-unlink":
            assert await mount.call(mount.kernel.unlink, 1, "f") is None
        else:
            request = partial(mount.kernel.request, FuseOp.RENAME, 1, p.RENAME_IN.pack(1), b"new\0f\0")
            assert await mount.call(request) == b""

    async def check_reads(self, *, is_exact):
        for mount in self.mounts:
            mount.note_promises()
            for descriptor in mount.descriptors:
                result = await mount.call(mount.read, descriptor)
                if isinstance(result, OSError):
                    assert result.errno == errno.ESTALE, result
                    assert not descriptor.is_promised, f"a holder of file {descriptor.ino} got {result}"
                    assert not is_exact, f"a reader of file {descriptor.ino} got {result} without a fault"
                else:
                    assert result == descriptor.content, f"wrong bytes in file {descriptor.ino}"
                self.counts["errors" if isinstance(result, OSError) else "reads"] += 1

    async def _inject(self, fault, mount):
        self.counts[fault] += 1
        await trio.sleep(self._rng.random() * self._rng.choice([0.005, 0.05, 0.5]))
        if fault == "pause":
            mount.machine.freeze()
            await trio.sleep(self._rng.choice([0.5, 5.0]))
            mount.machine.thaw()
        elif fault == "failover":
            node = self._case.cluster.node(self._case.service("t").record.owner)
            self._case.cluster.kill(node, power=self._rng.random() < 0.3)
            await trio.sleep(self._rng.random() * 3)
            self._case.cluster.start(node)
            await self._case.settled()
        else:
            await (mount.kill() if fault == "kill" else mount.take_over())

    async def step(self, faults):
        """Open the file, and remove it while mounts open and close files and a fault strikes."""
        rng = self._rng
        await self.create("new")
        for mount in rng.sample(self.mounts, rng.randint(1, 3)):
            await self.open(mount)
        remover = rng.choice(self.mounts[:2])
        victim = rng.choice([mount for mount in self.mounts if mount is not remover])
        fault = rng.choice([None, *faults])

        async def soon(work, *arguments):
            await trio.sleep(rng.random() * 0.02)
            await work(*arguments)

        async with trio.open_nursery() as nursery:
            how = rng.choice(["unlink", "rename", "mount-unlink", "mount-rename"])
            nursery.start_soon(soon, self.remove, how, remover)
            if fault:
                nursery.start_soon(self._inject, fault, victim)
            for mount in (each for each in self.mounts if each is not victim or fault in (None, "failover")):
                nursery.start_soon(soon, self.open, mount)
                for descriptor in rng.sample(mount.descriptors, len(mount.descriptors) // 2):
                    nursery.start_soon(soon, mount.call, mount.close, descriptor)
        if how.endswith("unlink"):
            await self.tree.rename("/new", "/f", **WAIT)
        await self.check_reads(is_exact=not faults)

    async def close_all(self):
        async with trio.open_nursery() as nursery:
            for mount in self.mounts:
                for descriptor in list(mount.descriptors):
                    nursery.start_soon(mount.call, mount.close, descriptor)

    async def list_leftovers(self):
        """Return the keys of orphans, spans and holds."""
        keys = [entry.key for entry in (await self.tree._session.fetch_page(ListKeys(), 120.0)).entries]
        return [key for key in keys if key[:1] in b"dg" or HOLD_KEYS[0] <= key < HOLD_KEYS[1]]

    async def expire(self):
        with patch.object(orphans, "ORPHAN_EXPIRY_SECONDS", -5):
            await orphans.reclaim_expired_orphans(self.tree._session, 120.0)


def with_held_files(work, seed=0, n_nodes=1):
    async def script(case):
        tree = await case.store.create_file_tree("t", **WAIT)
        async with trio.open_nursery() as nursery:
            mounts = [SimMount(case.cluster, nursery, number, is_fixed=number == 2) for number in range(3)]
            for mount in mounts:
                await mount.start()
            await trio.sleep(3)  # The owner has then stopped reporting everything.
            await work(HeldFiles(case, tree, mounts, random.Random(seed)))
            for mount in mounts:
                mount.machine.kill()

    run(f"replicated({n_nodes})", n_nodes, script, SETTINGS)


def try_seed(seed, faults=FAULTS, n_steps=8):
    """Run one seed, and return how often each fault, complete read and error has occurred."""
    counts = Counter()

    async def work(files):
        await files.create("f")
        for _ in range(n_steps):
            await files.step(faults)
        await files.close_all()
        await files.tree.unlink("/f", **WAIT)
        await trio.sleep(5)
        if files.counts["kill"]:
            await files.expire()
        assert await files.list_leftovers() == []
        counts.update(files.counts)

    with_held_files(work, seed, 3 if "failover" in faults else 1)
    return counts


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--first-seed", type=int, default=random.getrandbits(30))
    parser.add_argument("--minutes", type=float, default=1.0)
    arguments = parser.parse_args()
    until, seed, counts = time.monotonic() + arguments.minutes * 60, arguments.first_seed, Counter()
    while not counts or time.monotonic() < until:
        try:
            counts += try_seed(seed, FAULTS if seed % 4 else ()) + Counter(seeds=1)
        except BaseException as error:
            error.add_note(f"Replay it with: python -m {__spec__.name} --first-seed {seed} --minutes 0")
            raise
        seed += 1
    print(f"No failure from seed {arguments.first_seed}: {dict(counts)}")


if __name__ == "__main__":
    main()
