"""Model-based simulation of file trees under crashes: `python -m tests.support.simulation.trees`.

Each client's directory and its snapshots must match a model, and an interrupted operation must be atomic. In
a shared directory all clients change the same names, and the tree must stay consistent. Each seed
also races readers against every kind of change (`tree_readers.py`).
"""

from __future__ import annotations

import argparse
import copy
import errno
import os
import random
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import trio

from blockstore import aio
from tests.support.simulation import tree_readers
from tests.support.simulation.scenario import SimScenario, run

NAMES = ["a", "b", "c"]
N_CLIENTS, N_STEPS = 4, 25

Folder = dict[str, Any]  # Values are folders or one-element content lists, shared by hard links.


def refuse(code: int) -> None:
    raise OSError(code, os.strerror(code))


class PosixTreeModel:
    """A single-client model of POSIX file system semantics."""

    def __init__(self) -> None:
        self.root: Folder = {}

    def resolve_parent(self, path: str) -> tuple[Folder, str]:
        *above, name = path.split("/")
        current: Any = self.root
        for part in above:
            if part not in current:
                refuse(errno.ENOENT)
            current = current[part]
            if not isinstance(current, dict):
                refuse(errno.ENOTDIR)
        return current, name

    def lookup(self, path: str) -> Any:
        folder, name = self.resolve_parent(path)
        if name not in folder:
            refuse(errno.ENOENT)
        return folder[name]

    def file(self, path: str) -> list[bytes]:
        result = self.lookup(path)
        if isinstance(result, dict):
            refuse(errno.EISDIR)
        return result

    def write(self, path: str, data: bytes) -> None:
        folder, name = self.resolve_parent(path)
        if name in folder:
            self.file(path)[0] = data
        else:
            folder[name] = [data]

    def append(self, path: str, data: bytes) -> None:
        self.file(path)[0] += data

    def truncate(self, path: str, size: int) -> None:
        file = self.file(path)
        file[0] = file[0][:size].ljust(size, b"\0")

    def mkdir(self, path: str) -> None:
        folder, name = self.resolve_parent(path)
        if name in folder:
            refuse(errno.EEXIST)
        folder[name] = {}

    def rmdir(self, path: str) -> None:
        result = self.lookup(path)
        if not isinstance(result, dict):
            refuse(errno.ENOTDIR)
        if result:
            refuse(errno.ENOTEMPTY)
        folder, name = self.resolve_parent(path)
        del folder[name]

    def unlink(self, path: str) -> None:
        self.file(path)
        folder, name = self.resolve_parent(path)
        del folder[name]

    def link(self, path: str, other: str) -> None:
        result = self.lookup(path)
        folder, name = self.resolve_parent(other)
        if name in folder:
            refuse(errno.EEXIST)
        if isinstance(result, dict):
            refuse(errno.EPERM)
        folder[name] = result

    def rename(self, path: str, other: str) -> None:
        self.resolve_parent(path)  # Both paths are resolved before the entries are checked.
        folder, name = self.resolve_parent(other)
        found = self.lookup(path)
        if f"{other}/".startswith(f"{path}/") and other != path:
            refuse(errno.EINVAL)
        present = folder.get(name)
        if present is found:
            return
        if f"{path}/".startswith(f"{other}/"):
            refuse(errno.ENOTEMPTY)
        if isinstance(present, dict) and not isinstance(found, dict):
            refuse(errno.EISDIR)
        if present is not None and not isinstance(present, dict) and isinstance(found, dict):
            refuse(errno.ENOTDIR)
        if isinstance(present, dict) and present:
            refuse(errno.ENOTEMPTY)
        before, old_name = self.resolve_parent(path)
        del before[old_name]
        folder[name] = found

    def predict(self, name: str, args: tuple[Any, ...]) -> tuple[int, PosixTreeModel]:
        """Return the error number of a change or 0, and the model after it."""
        after = copy.deepcopy(self)
        try:
            getattr(after, name)(*args)
        except OSError as error:
            return error.errno or 0, self
        return 0, after

    def content(self) -> dict[str, bytes | None]:
        found: dict[str, bytes | None] = {}

        def walk(folder: Folder, prefix: str) -> None:
            for name, one in folder.items():
                found[prefix + name] = None if isinstance(one, dict) else one[0]
                if isinstance(one, dict):
                    walk(one, f"{prefix}{name}/")

        walk(self.root, "")
        return found


async def content_of(tree: aio.FileTree, path: str) -> dict[str, bytes | None]:
    found: dict[str, bytes | None] = {}

    async def walk(folder: str, prefix: str) -> None:
        for entry in await tree.scandir(folder, timeout=60.0):
            found[prefix + entry.name] = None if entry.is_dir() else await tree.read(entry.path, timeout=60.0)
            if entry.is_dir():
                await walk(entry.path, f"{prefix}{entry.name}/")

    await walk(path, "")
    return found


def draw_path(rng: random.Random) -> str:
    return "/".join(rng.choice(NAMES) for _ in range(rng.choice([1, 1, 2, 3])))


def draw_change(rng: random.Random, scale: int = 1) -> tuple[str, tuple[Any, ...]]:
    path, other = draw_path(rng), draw_path(rng)
    data, size = rng.randbytes(scale * rng.choice([0, 5, 700])), scale * rng.choice([0, 3, 1_000])
    return rng.choice([
        ("write", (path, data)), ("write", (path, data)), ("append", (path, data)), ("mkdir", (path,)),
        ("mkdir", (path,)), ("truncate", (path, size)), ("rmdir", (path,)), ("unlink", (path,)),
        ("link", (path, other)), ("rename", (path, other)), ("rename", (path, other)),
    ])  # fmt: skip


async def apply_change(
    tree: aio.FileTree, directory: str, name: str, args: tuple[Any, ...], timeout: float = 60.0
) -> None:
    paths = [f"{directory}/{one}" if isinstance(one, str) else one for one in args]
    if name == "append":
        file = await tree.open_file(paths[0], os.O_WRONLY | os.O_APPEND, timeout=timeout)
        try:
            await file.append(memoryview(paths[1]), timeout=timeout)
        finally:
            await file.close(timeout=timeout)
        return
    work: Callable[..., Awaitable[None]] = getattr(tree, name)
    await work(*paths, timeout=timeout)


async def change_shared_directory(tree: aio.FileTree, rng: random.Random) -> None:
    one, other = (f"/all/{draw_path(rng)}" for _ in range(2))
    name, args = rng.choice([
        ("write", (one, b"x")), ("mkdir", (one,)), ("rename", (one, other)), ("exchange", (one, other)),
        ("unlink", (one,)), ("rmdir", (one,)), ("link", (one, other)), ("rmtree", (one,)),
    ])  # fmt: skip
    await getattr(tree, name)(*args, timeout=60.0)


async def fetch_inconsistencies(tree: aio.FileTree) -> list[str]:
    """Return what `check` finds, except the data without a name that an interrupted write may leave."""
    problems, _ = await tree.check(timeout=60.0)
    return [problem for problem in problems if "space" not in problem]


class SimTreeClient:
    def __init__(self, case: SimScenario, rng: random.Random, number: int) -> None:
        self._case, self._rng, self._directory = case, rng, f"/c{number}"
        self._model = PosixTreeModel()
        self._taken: list[tuple[str, dict[str, bytes | None]]] = []
        self.n_done = self.n_cut = 0

    async def run(self) -> None:
        self._tree = await self._case.store.file_tree("t", timeout=60.0)
        await self._tree.mkdir(self._directory, timeout=60.0)
        for number in range(N_STEPS):
            if self._rng.random() < 0.25:
                with suppress(OSError):  # Another client won the race.
                    await change_shared_directory(self._tree, self._rng)
            elif self._rng.random() < 0.08:
                name = f"{self._directory[1:]}-{number}"
                await self._tree.snapshot(name, timeout=60.0)
                self._taken.append((name, self._model.content()))
            else:
                await self._step()
        assert await content_of(self._tree, self._directory) == self._model.content()
        for name, expected in self._taken:
            assert await content_of(await self._tree.at(name, timeout=60.0), self._directory) == expected, (
                name
            )

    async def _step(self) -> None:
        rng = self._rng
        name, args = draw_change(rng)
        expected, after = self._model.predict(name, args)
        with trio.move_on_after(rng.random() * 0.05 if rng.random() < 0.1 else 600) as scope:
            try:
                await apply_change(self._tree, self._directory, name, args)
                got = 0
            except OSError as error:
                got = error.errno or 0
            assert got == expected, (name, args, self._model.root)
        if scope.cancelled_caught:  # The client crashed mid-operation; a new one continues.
            self._tree = await self._case.store.file_tree("t", timeout=60.0)
            await trio.sleep(2)  # Requests already sent may still take effect.
            self.n_cut += 1
            found = await content_of(self._tree, self._directory)
            assert found in (self._model.content(), after.content()), (name, args)
            if found == self._model.content():
                return
        self._model = after
        self.n_done += 1


def try_seed(seed: int) -> tuple[int, int]:
    """Run one seed and return the counts of completed and interrupted changes.

    Raises AssertionError on a mismatch.
    """
    rng = random.Random(seed)
    clients: list[SimTreeClient] = []

    async def script(case: SimScenario) -> None:
        await case.settled()
        tree = await case.store.create_file_tree("t", timeout=60.0)
        await tree.mkdir("/all", timeout=60.0)

        async with trio.open_nursery() as outer:
            outer.start_soon(case.kill_nodes, rng)
            async with trio.open_nursery() as nursery:
                for number in range(rng.randrange(1, N_CLIENTS + 1)):
                    clients.append(SimTreeClient(case, random.Random(rng.random()), number))
                    nursery.start_soon(clients[-1].run)
            outer.cancel_scope.cancel()
        await case.settled()
        assert await fetch_inconsistencies(tree) == []

    run("replicated(3)", 3, script)
    return sum(one.n_done for one in clients), sum(one.n_cut for one in clients)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.support.simulation.trees", description=__doc__)
    parser.add_argument("--minutes", type=float, default=5.0)
    parser.add_argument("--seed", type=int, help="this one alone")
    parser.add_argument("--first-seed", type=int, default=random.randrange(10**9), help="default: random")
    args = parser.parse_args()
    until, n_seeds, totals = time.monotonic() + 60 * args.minutes, 0, [0, 0]
    seed = args.first_seed if args.seed is None else args.seed
    while args.seed is None or not n_seeds:
        if time.monotonic() >= until:
            break
        try:
            done = try_seed(seed + n_seeds)
            tree_readers.try_seed(seed + n_seeds)
        except BaseException:
            print(f"FAILED: python -m tests.support.simulation.trees --seed {seed + n_seeds}")
            raise
        totals, n_seeds = [totals[0] + done[0], totals[1] + done[1]], n_seeds + 1
    print(f"{n_seeds} seeds from {seed} on: {totals[0]:,} changes, {totals[1]} cut short; as the model says.")
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
