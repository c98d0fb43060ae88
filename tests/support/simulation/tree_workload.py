"""A client of a file tree in the full-cluster simulation.

Its own directory and its snapshots must match the model of `trees.py`. A change that ends with a timeout must
have happened completely or not at all. All clients also race for the names of a shared directory.
"""

from __future__ import annotations

import errno

import trio

from tests.support.simulation.trees import (
    PosixTreeModel,
    apply_change,
    change_shared_directory,
    content_of,
    draw_change,
    fetch_inconsistencies,
)
from tests.support.simulation.workload import EXPECTED_ERRORS, TIMEOUTS

TREE = "tree"
THINK_SECONDS = 0.3
RACE_ERRORS = {
    errno.ENOENT,
    errno.EEXIST,
    errno.ENOTDIR,
    errno.EISDIR,
    errno.ENOTEMPTY,
    errno.EINVAL,
    errno.EPERM,
}


async def _until_served(operation):
    while True:
        try:
            return await operation()
        except EXPECTED_ERRORS:
            await trio.sleep(THINK_SECONDS)


class SimTreeWorkload:
    def __init__(self, name, rng, accuse):
        self._name, self._directory, self._rng, self._accuse = name, f"/{name}", rng, accuse
        self._model = PosixTreeModel()
        self._snapshots = {}
        self._is_stopping, self._stopped = False, trio.Event()
        self.n_changes = 0

    async def run(self, cluster, machine):
        async with cluster.open_store(machine) as store:
            tree = await _until_served(lambda: store.file_tree(TREE))
            while not self._is_stopping:
                await trio.sleep(self._rng.expovariate(1 / THINK_SECONDS))
                [act] = self._rng.choices(
                    (self._change, self._race, self._read, self._snapshot), (20, 6, 3, 1)
                )
                await act(tree)
        self._stopped.set()

    async def stop(self):
        self._is_stopping = True
        await self._stopped.wait()

    async def verify(self, tree):
        views = [("the tree", tree, self._model)]
        views += [(name, await tree.at(name), model) for name, model in self._snapshots.items()]
        for name, view, model in views:
            if await content_of(view, self._directory) != model.content():
                self._accuse(f"{self._directory} of {name} differs from the model")
        for problem in await fetch_inconsistencies(tree):
            self._accuse(f"the tree is inconsistent: {problem}")

    async def _change(self, tree):
        name, args = draw_change(self._rng, self._rng.choice((1, 10, 150)))
        expected, after = self._model.predict(name, args)
        try:
            await apply_change(tree, self._directory, name, args, self._rng.choice((0.1, *TIMEOUTS)))
            failure = None
        except EXPECTED_ERRORS:
            # After a later change of the session, the owner drops any copy of the abandoned request.
            await _until_served(lambda: tree.write(f"{self._directory}.fence", b""))
            await self._read(tree, after)
            return
        except OSError as error:
            failure = error
        if (failure.errno if failure else 0) != expected:
            self._accuse(f"{name} of {self._directory}/{args[0]} gave {failure!r}, not errno {expected}")
        self._model = after
        self.n_changes += not expected

    async def _read(self, tree, alternative=None):
        content = await _until_served(lambda: content_of(tree, self._directory))
        if alternative and content == alternative.content():
            self._model = alternative
        elif content != self._model.content():
            self._accuse(f"{self._directory} differs from the model")

    async def _race(self, tree):
        try:
            await change_shared_directory(tree, self._rng)
        except EXPECTED_ERRORS:
            pass
        except OSError as error:
            if error.errno not in RACE_ERRORS:
                self._accuse(f"a change of the shared directory gave {error!r}")

    async def _snapshot(self, tree):
        name = f"{self._name}-{len(self._snapshots)}"
        await _until_served(lambda: tree.snapshot(name, exist_ok=True))
        self._snapshots[name] = self._model
