"""Undo in file trees, beside other writers and during failures (invariant 30)."""

import itertools
import os
import random

import pytest
import trio

from blockstore.errors import NotFound, UndoIncomplete
from blockstore.models.tree import SPAN_BYTES
from blockstore.trees import context
from blockstore.undo import trees
from blockstore.undo.command import outside_command
from blockstore.volume.maintenance import undo_sweeper
from tests.integration.simulation.test_undo import (
    PATIENT,
    SECONDS,
    as_command,
    assert_nothing_is_kept,
    disturb,
    undo_with_kills,
)
from tests.support.seeds import seeds
from tests.support.simulation.scenario import run

LARGE_CHUNKS = {"CHUNK_BYTES_MAX": 8 * SPAN_BYTES, "APPEND_BYTES_MAX": 2 * SPAN_BYTES}


class Folder(dict):
    """A directory, which maps names to folders and to the contents of files."""

    __eq__, __hash__ = object.__eq__, object.__hash__


def walk(folder, path=""):
    for name, node in sorted(folder.items()):
        yield f"{path}/{name}", folder, name, node
        if isinstance(node, Folder):
            yield from walk(node, f"{path}/{name}")


async def write_file(tree, path, text):
    """Write a file, which is sparse and has a second span if the text ends in "+"."""
    await tree.write(path, text, timeout=SECONDS)
    if text.endswith(b"+"):
        file = await tree.open_file(path, os.O_WRONLY, timeout=SECONDS)
        await file.write(SPAN_BYTES, memoryview(text), timeout=SECONDS)
        await file.close(timeout=SECONDS)


async def read_tree(tree, path=""):
    contents = {}
    for entry in await tree.scandir(path or "/", timeout=SECONDS):
        if entry.is_dir():
            contents |= {entry.path: None} | await read_tree(tree, entry.path)
            continue
        contents[entry.path] = text = (await tree.read(entry.path, 0, 20, timeout=SECONDS)).rstrip(b"\0")
        assert await tree.read(entry.path, SPAN_BYTES, timeout=SECONDS) == text * text.endswith(b"+")
    return contents


class TreeModel:
    def __init__(self, tree, rng):
        self.tree, self.rng, self.root, self.commands = tree, rng, Folder(), {}
        self._numbers = itertools.count()

    def new_text(self):
        return b"%d" % next(self._numbers) + self.rng.choice([b"", b"+"])

    def list_folders(self):
        return {self.root: ""} | {
            node: path for path, _, _, node in walk(self.root) if isinstance(node, Folder)
        }

    async def write(self):
        rng, tree = self.rng, self.tree
        folder, parent = rng.choice(list(self.list_folders().items()))
        name, action = rng.choice("abc"), rng.random()
        path, node = f"{parent}/{name}", folder.get(name)
        if isinstance(node, Folder):
            new = f"r{next(self._numbers)}"
            await tree.rename(path, f"{parent}/{new}", timeout=SECONDS)
            folder[new] = folder.pop(name)
        elif node is None and action < 0.4:
            await tree.mkdir(path, timeout=SECONDS)
            folder[name] = Folder()
        elif node is not None and action < 0.3:
            await tree.unlink(path, timeout=SECONDS)
            del folder[name]
        else:
            folder[name] = self.new_text()
            await write_file(tree, path, folder[name])

    async def run_command(self):
        if not (nodes := list(walk(self.root))):
            return
        path, folder, name, node = self.rng.choice(nodes)
        action, changes = self.rng.choice(["unlink", "overwrite", "replace"]), [(folder, name, node, None)]
        async with as_command(self.tree) as ids:
            if isinstance(node, Folder):
                changes += [(*rest, None) for _, *rest in walk(node)]
                await self.tree.rmtree(path, timeout=SECONDS)
            elif action == "unlink":
                await self.tree.unlink(path, timeout=SECONDS)
            elif action == "overwrite":
                changes = [(folder, name, node, self.new_text().rstrip(b"+"))]
                await self.tree.write(path, changes[0][3], timeout=SECONDS)
            else:
                changes = [(folder, name, node, self.new_text())]
                with outside_command():
                    await write_file(self.tree, "/temporary", changes[0][3])
                await self.tree.rename("/temporary", path, timeout=SECONDS)
        for parent, name, _, left in changes:
            parent[name] = left
            if left is None:
                del parent[name]
        self.commands[ids[0]] = changes

    async def undo(self):
        command = self.rng.choice([*self.commands, list(self.commands)[-1]])
        stand_ins, n_conflicts = {}, 0
        for parent, name, old, left in self.commands.pop(command):
            parent, folders = stand_ins.get(parent, parent), self.list_folders()
            if parent in folders and isinstance(old, Folder) and isinstance(parent.get(name), Folder):
                stand_ins[old] = parent[name]
            elif parent in folders and parent.get(name) == left:
                parent[name] = old
            else:
                n_conflicts += 1
        assert len(await undo_with_kills(self.tree, command, self.rng)) == n_conflicts
        await self.verify()

    async def verify(self):
        expected = {path: None if isinstance(node, Folder) else node for path, _, _, node in walk(self.root)}
        assert await read_tree(self.tree) == expected


@pytest.mark.parametrize("seed", seeds(4))
def test_undo_restores_files_exactly_or_names_the_exceptions(seed, monkeypatch):
    monkeypatch.setattr(trees, "NAMES_PER_COMMIT", 2)
    monkeypatch.setattr(undo_sweeper, "WATCHED_SLACK", 0)

    async def script(case):
        rng = random.Random(seed)
        tree = await case.store.create_file_tree("t", policy=case.bucket.policy, timeout=SECONDS)
        model = TreeModel(tree, rng)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(disturb, case, "t", rng)
            for number in range(100):
                steps = [
                    model.write,
                    model.write,
                    model.run_command,
                    model.undo if model.commands else model.write,
                ]
                await (model.write if number < 20 else rng.choice(steps))()
                await trio.sleep(rng.choice([0, 0.1, 0.5]))
            nursery.cancel_scope.cancel()
        await case.settled()
        await model.verify()
        problems, _ = await tree.check(repair=True, offline=True, timeout=SECONDS)
        assert all("count" not in problem for problem in problems), problems  # Killed undos leave spans.
        await model.verify()
        await assert_nothing_is_kept(case, tree)

    run("replicated(3)", 3, script, PATIENT | LARGE_CHUNKS, is_monitored=True)


CONTENT = b"".join(bytes([number]) * SPAN_BYTES for number in (1, 2, 3))


@pytest.mark.parametrize("is_closed", [False, True])
def test_removed_file_returns_as_it_was_although_its_holder_has_written(is_closed):
    async def script(case):
        tree = await case.store.create_file_tree("t")
        await tree.write("/f", CONTENT)
        file = await tree.open_file("/f", os.O_RDWR)
        async with as_command(tree):
            await tree.unlink("/f")
        await file.write(SPAN_BYTES + 5, memoryview(b"later"))
        await file.write(2 * SPAN_BYTES, memoryview(bytes(range(256)) * 8_000))
        if is_closed:
            await file.close()
        await tree.undo()
        await file.close()
        assert await tree.read("/f") == CONTENT
        assert await tree.check() == ([], 0)

    run("replicated(1)", 1, script, LARGE_CHUNKS)


def test_file_of_a_killed_command_survives_the_repair_of_its_remains(monkeypatch):
    monkeypatch.setattr(undo_sweeper, "WATCHED_SLACK", 0)

    async def die(*arguments):
        pass

    async def script(case):
        tree = await case.store.create_file_tree("t")
        await tree.write("/f", CONTENT)
        with monkeypatch.context() as patched:
            patched.setattr(context, "reclaim_removed_files", die)
            async with as_command(tree):
                await tree.write("/f", b"new")
        await trio.sleep(10)
        assert (await tree.check(repair=True, offline=True))[1]
        await tree.undo()
        assert await tree.read("/f") == CONTENT

    run("replicated(1)", 1, script, LARGE_CHUNKS)


def test_file_is_not_restored_with_holes_if_its_command_gives_way(monkeypatch):
    async def script(case):
        tree = await case.store.create_file_tree("t")
        await tree.write("/f", CONTENT)
        async with as_command(tree):
            await tree.unlink("/f")

        async def restore_nothing(*arguments):
            """List the data keys as the sweep leaves them, just before it reaches the name's entry."""
            with monkeypatch.context() as patched:
                patched.setattr(undo_sweeper.UndoSweeper, "has_work", False)
                with trio.move_on_after(1):
                    await tree.discard_undo()

        monkeypatch.setattr(trees, "restore_parts", restore_nothing)
        with pytest.raises(NotFound):
            await tree.undo()
        assert not await tree.exists("/f")

    run("replicated(1)", 1, script, LARGE_CHUNKS)


def test_new_directory_with_other_permissions_gets_no_files():
    async def script(case):
        tree = await case.store.create_file_tree("t")
        await tree.mkdir("/private", 0o700)
        await tree.write("/private/secret", b"1")
        async with as_command(tree):
            await tree.rmtree("/private")
        await tree.mkdir("/private", 0o777)
        with pytest.raises(UndoIncomplete) as caught:
            await tree.undo()
        assert [name for name, _ in caught.value.result.conflicts] == ["/private", "/private/secret"]
        await tree.rename("/private", "/public")
        await tree.undo()
        assert await read_tree(tree) == {"/private": None, "/private/secret": b"1", "/public": None}

    run("replicated(1)", 1, script)
