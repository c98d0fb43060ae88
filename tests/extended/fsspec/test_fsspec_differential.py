"""Random fsspec operations on a bucket, a tree and `LocalFileSystem`: no file that the local one keeps is
lost.

Every write stores unique bytes, so a file can be recognised wherever it ends up. The local file system needs
two adaptations to serve as the reference. Its `cp` expands even an existing name as a pattern, so local names
are spelled without pattern characters. Its `rm` and `mv` expand nothing, so they are called for each match,
as a shell would."""

from __future__ import annotations

import os
import posixpath
import random
import shutil
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import pytest
from fsspec.implementations.local import LocalFileSystem

FILES = ["a1", "a[1]", "a?", "b"]
DIRECTORIES = ["d1", "d[1]", "d*", "s"]
TO_LOCAL, FROM_LOCAL = str.maketrans("[]?*", "()!%"), str.maketrans("()!%", "[]?*")
N_STEPS = 40

State = dict[str, bytes]


class FsspecOperation(NamedTuple):
    method: str
    sources: list[str]
    target: str = ""
    data: bytes = b""


class ReferenceFileSystem(LocalFileSystem):
    def cp_file(self, path1, path2, **options):
        with suppress(shutil.SameFileError):  # continue with the other files, as an object store does
            super().cp_file(path1, path2, **options)


def draw_directory(rng: random.Random, state: State) -> str:
    """Return a directory with a final slash, or the root. Most results exist, so that operations overlap."""
    parts = rng.choice(sorted(state)).split("/")[:-1] if state else []
    parts = parts[: rng.randint(0, len(parts))]
    if len(parts) < 3 and rng.random() < 0.4:
        parts.append(rng.choice(DIRECTORIES))
    return "".join(f"{part}/" for part in parts)


def draw_operation(rng: random.Random, state: State, step: int) -> FsspecOperation:
    def draw_file() -> str:
        is_existing = state and rng.random() < 0.6
        return rng.choice(sorted(state)) if is_existing else draw_directory(rng, state) + rng.choice(FILES)

    def draw_subdirectory() -> str:
        return draw_directory(rng, state).rstrip("/") or rng.choice(DIRECTORIES)

    methods = ["pipe"] if len(state) < 5 else ["pipe", "append", "rm_file", "rm", "cp", "cp", *["mv"] * 5]
    method = rng.choice(methods)
    if method in ("pipe", "append"):
        return FsspecOperation(method, [], draw_directory(rng, state) + rng.choice(FILES), b"<%d>" % step)
    if method == "rm_file":
        return FsspecOperation(method, [draw_file()])
    directory = draw_directory(rng, state)
    match rng.randrange(5):
        case 0:
            return FsspecOperation(method, [draw_file()], rng.choice([draw_file(), directory]))
        case 1:
            return FsspecOperation(
                method, [draw_subdirectory()], rng.choice([directory, draw_subdirectory()])
            )
        case 2:
            return FsspecOperation(method, [draw_file(), draw_file()], directory)
        case _:
            return FsspecOperation(
                method, [draw_directory(rng, state) + rng.choice(["*", "*", "a*"])], directory
            )


def apply(fs, root: str, operation: FsspecOperation) -> None:
    method, sources, target = (
        operation.method,
        [f"{root}/{name}" for name in operation.sources],
        operation.target,
    )
    if method == "pipe":
        fs.pipe(f"{root}/{target}", operation.data)
    elif method == "append":
        with fs.open(f"{root}/{target}", "ab") as file:
            file.write(operation.data)
    elif method == "rm_file":
        fs.rm_file(sources[0])
    else:
        targets = [] if method == "rm" else [f"{root}/{target}"]
        getattr(fs, method)(sources if len(sources) > 1 else sources[0], *targets, recursive=True)


def local_spelling(root: Path, name: str) -> str:
    """Translate the leading components that exist. The rest is a pattern, if it has pattern characters."""
    parts = name.split("/")
    for n_literal in range(len(parts), 0, -1):
        literal = "/".join(parts[:n_literal]).translate(TO_LOCAL)
        if (root / literal).exists():
            return "/".join([literal, *parts[n_literal:]])
    return name


def apply_locally(root: Path, operation: FsspecOperation) -> None:
    local = ReferenceFileSystem(auto_mkdir=True)
    spell = (lambda _, name: name.translate(TO_LOCAL)) if operation.method == "rm_file" else local_spelling
    sources = [spell(root, name) for name in operation.sources]
    target = f"{root}/{operation.target.translate(TO_LOCAL)}"
    if operation.method not in ("rm", "mv"):
        if operation.data:
            local.makedirs(posixpath.dirname(target), exist_ok=True)
        apply(local, str(root), operation._replace(sources=sources, target=target[len(f"{root}/") :]))
        return
    matches = sorted({match for name in sources for match in local.glob(f"{root}/{name}")})
    if operation.method == "rm":
        local.rm(matches, recursive=True)
        return
    is_literal = matches == [f"{root}/{name}" for name in sources] and len(matches) == 1
    if matches and (target.endswith("/") or (not is_literal and not os.path.isdir(matches[0]))):
        local.makedirs(target, exist_ok=True)
    for match in matches:
        if match != target.rstrip("/"):
            move_locally(
                local, match, f"{target}/{posixpath.basename(match)}" if local.isdir(target) else target
            )


def move_locally(local: LocalFileSystem, source: str, target: str) -> None:
    """Move to exactly this path. Like an object store, merge a directory into one that exists."""
    source, target = posixpath.normpath(source), posixpath.normpath(target)
    if source == target:
        return
    if local.isdir(source) and local.isdir(target) and not target.startswith(f"{source}/"):
        for name in sorted(os.listdir(source), key=lambda name: local.isdir(f"{source}/{name}")):
            move_locally(local, f"{source}/{name}", f"{target}/{name}")
    else:
        local.mv(source, target)


def read_local(root: Path) -> State:
    files = (path for path in root.rglob("*") if path.is_file())
    return {str(path.relative_to(root)).translate(FROM_LOCAL): path.read_bytes() for path in files}


def write_local(root: Path, state: State) -> None:
    shutil.rmtree(root, ignore_errors=True)
    root.mkdir()
    for name, data in state.items():
        path = root / name.translate(TO_LOCAL)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(data)


def read_stored(fs, root: str) -> State:
    return {path.removeprefix(f"{root}/"): fs.cat_file(path) for path in fs.find(root)}


def write_stored(fs, root: str, actual: State, state: State) -> None:
    """Change only what differs, and remove empty directories."""
    for name in actual.keys() - state.keys():
        fs.rm_file(f"{root}/{name}")
    for path, info in reversed(fs.find(root, withdirs=True, detail=True).items()):
        if info["type"] == "directory" and not any(f"{root}/{name}".startswith(f"{path}/") for name in state):
            fs.rmdir(path)
    fs.pipe({f"{root}/{name}": data for name, data in state.items() if actual.get(name) != data})


def make_unique(state: State, step: int) -> State:
    """Give copies bytes of their own."""
    unique = State()
    for name, data in sorted(state.items()):
        unique[name] = b"%d.%d" % (step, len(unique)) if data in unique.values() else data
    return unique


def is_consistent(state: State) -> bool:
    """Return True if files and directories have their own kinds of names, so that they cannot collide."""
    paths = [name.split("/") for name in state]
    return all(parts[-1] in FILES and set(parts[:-1]) <= set(DIRECTORIES) for parts in paths)


@pytest.mark.parametrize("seed", range(6))
def test_no_file_that_the_local_file_system_keeps_is_lost(fs, folder, tmp_path, seed):
    rng, root, state = random.Random(seed), tmp_path / "local", State()
    actual, n_equal = State(), 0
    for step in range(N_STEPS):
        operation = draw_operation(rng, state, step)
        write_local(root, state)  # each step starts from the same files, without empty directories
        write_stored(fs, folder, actual, state)
        with suppress(OSError):
            apply_locally(root, operation)
        has_failed = False
        try:
            apply(fs, folder, operation)
        except OSError:
            has_failed = True
        expected, actual = read_local(root), read_stored(fs, folder)
        lost = set(expected.values()) - set(actual.values())
        assert not lost, f"step {step}: {operation}\nbefore: {state}\nlocal: {expected}\nstored: {actual}"
        if operation.method not in ("cp", "mv") and not has_failed:
            assert actual == expected, f"step {step}: {operation}\nbefore: {state}"
        n_equal += actual == expected
        if is_consistent(expected) and len(expected) < 20:
            state = make_unique(expected, step)
    assert n_equal > N_STEPS * 0.7  # doing nothing would lose no file either
