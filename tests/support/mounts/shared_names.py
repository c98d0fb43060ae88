"""A differential test of directories and symbolic links on several mounts (invariant 23).

One mount or the API changes a name, and so does a local directory. As soon as the change has returned, every
mount uses the affected paths, and must get the local result. Nothing sleeps or retries in between. Most
directories hold a file with unique content, which shows where a path has led.

A seed fixes the sequence of calls, but not their timing relative to the background readers.
"""

from __future__ import annotations

import errno
import os
import random
import shutil
import signal
import stat
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from functools import partial
from pathlib import Path

from blockstore.config import CACHE_LEASE_SECONDS
from blockstore_cli.dev import wait_until_settled
from tests.support.mounts.shared_files import Mismatch, attempt
from tests.support.mounts.takeover import exchange
from tests.support.waiting import LIMIT_SECONDS

API = "API"
"""The actor that is not a mount. The other actors are the indexes of mounts."""
NAMES = ("a", "b", "c")
WEIGHTS = {
    "create": 3, "rename": 4, "relay": 2, "rotate": 2, "exchange": 3, "remove": 1, "recreate": 2,
    "retarget": 2, "snapshot": 1, "restore": 2, "rollback": 1,
}  # fmt: skip
RACE_ERRORS = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ESTALE)
"""What a background reader may get, because its call overlaps a change."""
READER_PAUSE_SECONDS = 0.005
RESUME_SECONDS = 0.1
PATH_CALLS = {
    "mkdir": os.mkdir, "rename": os.rename, "exchange": exchange, "rmdir": os.rmdir, "rmtree": shutil.rmtree,
    "unlink": os.unlink, "symlink": os.symlink, "write": Path.write_bytes,
}  # fmt: skip
"""The equivalent of each method of `FileTree`."""


def _read_type(path: Path) -> int:
    return stat.S_IFMT(path.lstat().st_mode)


def _read_file(path: Path) -> bytes:
    return (path / "file").read_bytes()


def _list(path: Path) -> list[str]:
    return sorted(os.listdir(path))


def _read_tree(path: Path):
    if path.is_symlink():
        return os.readlink(path)
    return {name: _read_tree(path / name) for name in _list(path)} if path.is_dir() else path.read_bytes()


def _list_paths(root: Path) -> list[Path]:
    """Return the relative paths of all directories and symbolic links."""
    paths = [Path(parent, name) for parent, folders, files in os.walk(root) for name in folders + files]
    return sorted(path.relative_to(root) for path in paths if path.name != "file")


def _below(root: Path, arguments) -> list:
    return [root / argument if isinstance(argument, Path) else argument for argument in arguments]


def no_fault(names: SharedNames, actor):
    """A fault surrounds a change and its checks. It yields a function that runs between the two."""
    return nullcontext(lambda: None)


class SharedNames:
    def __init__(
        self, tree, roots, local: Path, seed: int, *, actors=(), is_batched: bool = False, fault=no_fault
    ) -> None:
        """Work in a new directory of `tree`, which is named like `local`. Rollbacks affect the whole tree.

        `roots` are the tree's mounts. Only `actors` make changes; by default, all mounts and the API do.
        """
        self.rng, self._tree, self._is_batched, self._fault = random.Random(seed), tree, is_batched, fault
        self._local, self._top = local / "live", Path("/", local.name)
        self._directories = [root / local.name for root in roots]
        self._actors = actors or (*range(len(roots)), API)
        self._snapshots: list[Path] = []  # local copies, which are named like the snapshots
        self._changing = [Path()]  # the paths of the current change
        self.history = [f"seed {seed}"]
        self.reader_locks = [threading.Lock() for _ in roots]
        """Each mount's background reader holds its lock during a call."""
        self._local.mkdir(parents=True)
        tree.mkdir(self._top, timeout=LIMIT_SECONDS)
        for path in ("a", "a/b", "a/b/c", "a/b/c/a", "b"):
            self._call(API, "mkdir", Path(path))
            self._write(API, Path(path))
        self._call(API, "symlink", "a/b", Path("c"))
        self._snapshot(API)

    def run(self, n_steps: int, operations=tuple(WEIGHTS), *, has_readers: bool = True) -> None:
        """Make random changes, and then compare the whole directory."""
        with self._reading() if has_readers else nullcontext():
            for operation in self.rng.choices(operations, [WEIGHTS[name] for name in operations], k=n_steps):
                while len(_list_paths(self._local)) < len(NAMES):
                    self._create(self.rng.choice(self._actors))
                getattr(self, f"_{operation}")(self.rng.choice(self._actors))
        for mount in range(len(self._directories)):
            self._probe(mount, _read_tree, Path())

    # --- background readers

    @contextmanager
    def _reading(self):
        stop, n_mounts = threading.Event(), len(self._directories)
        with ThreadPoolExecutor(n_mounts) as pool:
            readers = [pool.submit(self._keep_reading, mount, stop) for mount in range(n_mounts)]
            try:
                yield
            finally:
                stop.set()
        for reader in readers:
            reader.result()

    def _keep_reading(self, mount: int, stop: threading.Event) -> None:
        """Keep putting the names that are being changed into the caches."""
        rng, began = random.Random(mount), time.monotonic()
        # The pause grows with the last call's duration, so that the readers cannot saturate a slow machine.
        while not stop.wait(rng.uniform(0, 4) * min(time.monotonic() - began, 0.1) + READER_PAUSE_SECONDS):
            path, began = rng.choice(self._changing), time.monotonic()
            if self._loops(path):
                continue
            call, path = rng.choice([(os.stat, path), (os.stat, path / "file"), (os.listdir, path.parent)])
            try:
                with self.reader_locks[mount]:
                    call(self._directories[mount] / path)
            except OSError as error:
                if error.errno not in RACE_ERRORS:
                    raise

    # --- comparing

    def _compare(self, what: str, actual, expected) -> None:
        self.history.append(what)
        if actual != expected:
            raise Mismatch("\n".join([*self.history, f"{actual!r} != {expected!r}"]))

    def _probe(self, mount: int, read, path: Path) -> None:
        results = [attempt(read, root / path) for root in (self._directories[mount], self._local)]
        self._compare(f"    {mount}: {read.__name__} {path}", *results)

    def _call(self, actor, method: str, *arguments) -> None:
        """Make a change locally and then through the actor. Arguments of type `Path` are relative."""
        _, expected = attempt(PATH_CALLS[method], *_below(self._local, arguments))
        if actor == API:
            call, root = partial(getattr(self._tree, method), timeout=LIMIT_SECONDS), self._top
        else:
            call, root = PATH_CALLS[method], self._directories[actor]
        _, error = attempt(call, *_below(root, arguments))
        self._compare(f"{actor}: {method} {' '.join(map(str, arguments))}", error, expected)
        if self._is_batched and actor != API and method in ("mkdir", "symlink", "write"):
            directory = os.open(root, os.O_RDONLY)
            try:
                os.fsync(directory)
            finally:
                os.close(directory)

    def _write(self, actor, directory: Path) -> None:
        self._call(actor, "write", directory / "file", b"%d" % len(self.history))

    @contextmanager
    def _checked(self, actor, *changed: Path):
        """Let the mounts cache paths before the block changes them, and use them immediately afterward."""
        below = [path for path in _list_paths(self._local) if not set(changed).isdisjoint(path.parents)]
        self._changing = paths = [*changed, *self.rng.sample(below, min(len(below), 1))]
        uses = [(mount, path) for mount in range(len(self._directories)) for path in paths]
        for mount, path in uses:
            if self.rng.random() < 0.8:
                self._probe(mount, _read_type, path)
        self.rng.shuffle(uses)
        uses.sort(key=lambda use: use[0] == actor)  # the other mounts must not gain time
        with self._fault(self, actor) as on_returned:
            yield
            on_returned()
            looping = set(filter(self._loops, paths))
            for mount, path in uses:
                if path in looping:
                    self._probe(mount, os.readlink, path)
                elif mount in self._actors and self.rng.random() < 0.15:
                    self._write(mount, path)
                else:
                    self._probe(mount, self.rng.choice([_read_type, _read_file, _list, os.readlink]), path)
            for mount, path in uses:
                if path not in looping:
                    self._probe(mount, _read_file, path)

    # --- choosing

    def _pick_existing(self) -> Path:
        return self.rng.choice(_list_paths(self._local))

    def _pick_unused(self, outside: Path | None = None) -> Path:
        """Return a free name in any directory that is not within `outside`."""
        parents = [Path(), *(path for path in _list_paths(self._local) if not self._is_link(path))]
        paths = [parent / name for parent in parents for name in NAMES]
        unused = [
            path for path in paths if outside not in path.parents and not os.path.lexists(self._local / path)
        ]
        return self.rng.choice(unused or [Path(f"extra{len(self.history)}")])

    def _pick_link_target(self) -> str:
        """Return a target that may dangle or loop, but cannot lead out of the directory."""
        return "/".join(self.rng.choices((*NAMES, "."), k=self.rng.choice([1, 1, 2])))

    def _loops(self, path: Path) -> bool:
        """Return True if a path leads into a loop of links, which takes 40 requests to follow."""
        return attempt(os.stat, self._local / path)[1] == "ELOOP"

    def _is_link(self, path: Path) -> bool:
        return (self._local / path).is_symlink()

    # --- operations

    def _create_at(self, actor, path: Path) -> None:
        if self.rng.random() < 0.25:
            self._call(actor, "symlink", self._pick_link_target(), path)
        else:
            self._call(actor, "mkdir", path)
            if self.rng.random() < 0.7:
                self._write(actor, path)

    def _remove_at(self, actor, path: Path) -> None:
        self._call(
            actor,
            "unlink" if self._is_link(path) else "rmtree" if _list(self._local / path) else "rmdir",
            path,
        )

    def _create(self, actor) -> None:
        path = self._pick_unused()
        with self._checked(actor, path):
            self._create_at(actor, path)

    def _rename(self, actor) -> None:
        source = self._pick_existing()
        target = self._pick_existing() if self.rng.random() < 0.25 else self._pick_unused(source)
        with self._checked(actor, source, target):
            self._call(actor, "rename", source, target)

    def _relay(self, actor) -> None:
        """Rename twice. The first actor's kernel knows the name in the middle only from its own rename."""
        source = self._pick_existing()
        middle = self._pick_unused(source)
        self._call(
            self.rng.choice([other for other in self._actors if other != actor]), "rename", source, middle
        )
        target = self._pick_unused(middle)
        with self._checked(actor, middle, target):
            self._call(actor, "rename", middle, target)

    def _rotate(self, actor) -> None:
        source = self._pick_existing()
        target = self._pick_unused(source)
        with self._checked(actor, source, target):
            self._call(actor, "rename", source, target)
            self._create_at(actor, source)

    def _exchange(self, actor) -> None:
        first, second = self.rng.sample(_list_paths(self._local), 2)
        with self._checked(actor, first, second):
            self._call(actor, "exchange", first, second)

    def _remove(self, actor) -> None:
        path = self._pick_existing()
        with self._checked(actor, path):
            self._remove_at(actor, path)

    def _recreate(self, actor) -> None:
        path = self._pick_existing()
        with self._checked(actor, path):
            self._remove_at(actor, path)
            self._create_at(actor, path)

    def _retarget(self, actor) -> None:
        """Replace a symbolic link atomically, as `ln -sfn` does."""
        links = list(filter(self._is_link, _list_paths(self._local)))
        path = self.rng.choice(links) if links else self._pick_unused()
        self._call(actor, "symlink", self._pick_link_target(), path.with_name("new"))
        with self._checked(actor, path):
            self._call(actor, "rename", path.with_name("new"), path)

    def _snapshot(self, _actor) -> None:
        copy = self._local.with_name(f"s{self._top.name}-{len(self._snapshots)}")
        self._snapshots.append(shutil.copytree(self._local, copy, symlinks=True))
        self.history.append(f"API: snapshot {copy.name}")
        self._tree.snapshot(copy.name, timeout=LIMIT_SECONDS)

    def _restore(self, _actor) -> None:
        copy = self.rng.choice(self._snapshots)
        source, target = self.rng.choice(_list_paths(copy)), self._pick_existing()
        with self._checked(API, target):
            (os.unlink if self._is_link(target) else shutil.rmtree)(self._local / target)
            if (copy / source).is_symlink():
                os.symlink(os.readlink(copy / source), self._local / target)
            else:
                shutil.copytree(copy / source, self._local / target, symlinks=True)
            self.history.append(f"API: restore {source} of {copy.name} to {target}")
            self._tree.restore(
                self._top / source, copy.name, self._top / target, replace=True, timeout=LIMIT_SECONDS
            )

    def _rollback(self, _actor) -> None:
        copy = self.rng.choice(self._snapshots)
        differing = sorted({*_list_paths(self._local)} ^ {*_list_paths(copy)})
        with self._checked(API, self._pick_existing(), *self.rng.sample(differing, min(len(differing), 3))):
            shutil.rmtree(self._local)
            shutil.copytree(copy, self._local, symlinks=True)
            self.history.append(f"API: rollback to {copy.name}")
            self._tree.rollback(copy.name, timeout=LIMIT_SECONDS)


# --- faults


@contextmanager
def pause_mount(processes, names: SharedNames, actor, *, in_replies: bool = False):
    """Stop another mount during a change. It resumes only after the checks have started to use its kernel.

    Only `--no-name-cache` guarantees names after a pause in the middle of a reply, which `in_replies` allows.
    """
    mount = names.rng.choice([index for index in range(len(processes)) if index != actor])
    process = processes[mount]
    resume = partial(process.send_signal, signal.SIGCONT)
    names.history.append(f"pause {mount}")
    with nullcontext() if in_replies else names.reader_locks[mount]:
        process.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, process.pid, os.WSTOPPED)
    # The change may need a directory lease of the stopped mount, so the pause has a limit.
    limit = threading.Timer(names.rng.choice([0.2, 0.7, 1.5, 1.5]) * CACHE_LEASE_SECONDS, resume)
    after_change = threading.Timer(RESUME_SECONDS, resume)
    limit.start()
    try:
        yield after_change.start
    finally:
        limit.cancel()
        after_change.cancel()
        resume()


@contextmanager
def fail_owner(cluster, tree, names: SharedNames, actor):
    """Kill or freeze the tree's owner just before or during a change, and bring it back after the checks."""
    owner = cluster.nodes[int(tree.facts(timeout=LIMIT_SECONDS)["owner"]) - 1]
    inject, undo = names.rng.choice([(owner.kill, owner.start), (owner.freeze, owner.thaw)])
    timer = threading.Timer(names.rng.choice([0, 0.003, 0.01]), inject)
    names.history.append(f"{inject.__name__} the owner after {timer.interval} s")
    timer.start()
    try:
        yield lambda: None
    finally:
        timer.join()
        undo()
    wait_until_settled(cluster)
