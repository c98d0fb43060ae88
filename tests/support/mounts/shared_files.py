"""A differential test of several mounts against a local directory (invariant 16).

Every call goes to one mount and to the local directory, and the results must be equal. Creations and changes
of size count immediately. A write stays unordered until its mount syncs or closes the file, which the
sequence does only at random or when another mount's next call depends on that write.
"""

from __future__ import annotations

import errno
import os
import random
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from blockstore.ids import MiB

NAMES = ("a", "b", "c")
END = 1 << 40
WEIGHTS = {
    "create": 4, "open": 5, "overwrite": 2, "truncate": 3, "allocate": 2, "write": 9, "append": 3,
    "rename": 2, "unlink": 2, "fsync": 1, "close": 2, "read": 5,
}  # fmt: skip


class Mismatch(AssertionError):
    pass


@dataclass(eq=False)
class Handle:
    mount: int
    file: int  # in the mount
    local: int
    ino: int  # of the local file
    appends: bool


def _attempt(call, *arguments):
    """Return the call's result and the name of its error."""
    try:
        return call(*arguments), None
    except OSError as error:
        return None, errno.errorcode[error.errno]


def _read_all(file: int) -> bytes:
    return os.pread(file, 8 * MiB, 0)


class SharedFiles:
    def __init__(self, roots, local: Path, seed: int, *, is_batched: bool = False) -> None:
        """Work in a new directory of the mounts `roots`, which is named like `local`."""
        self._rng, self._local, self._is_batched = random.Random(seed), local, is_batched
        self._directories = [root / local.name for root in roots]
        self._handles: list[Handle] = []
        self._unordered: dict[Handle, list[tuple[int, int]]] = {}
        self._history = [f"seed {seed}"]
        self._offsets = self._rng.choice([(100, 5_000), (100, 70_000), (100, 70_000, 2 * MiB)])
        local.mkdir()
        self._directories[0].mkdir()
        self._sync_batches(0)

    def run(self, n_steps: int, operations=tuple(WEIGHTS)) -> None:
        """Make random calls, and then compare all files. Without "create", the files exist from the start."""
        try:
            for name in () if "create" in operations else NAMES:
                handle = self._open_file(0, name, os.O_CREAT)
                self._call(handle, os.write, b"initial" * 1_000)
                self._close_handle(handle)
            mount = 0  # it holds the directory's lease
            for operation in self._rng.choices(operations, [WEIGHTS[name] for name in operations], k=n_steps):
                getattr(self, f"_{operation}")(mount)
                if self._rng.random() < 0.5:
                    mount = self._rng.randrange(len(self._directories))
            while self._handles:
                self._close_handle(self._rng.choice(self._handles))
            for mount, directory in enumerate(self._directories):
                self._compare("names", sorted(os.listdir(directory)), sorted(os.listdir(self._local)))
                for name in NAMES:
                    self._reopen_and_read(mount, name)
        finally:
            for handle in self._handles:
                os.close(handle.local)
                with suppress(OSError):
                    os.close(handle.file)

    # --- comparing

    def _compare(self, what: str, actual, expected) -> None:
        self._history.append(what)
        if actual != expected:
            raise Mismatch("\n".join([*self._history, f"{actual!r:.80} != {expected!r:.80}"]))

    def _call(self, handle: Handle, call, *arguments) -> None:
        shown = [len(argument) if isinstance(argument, bytes) else argument for argument in arguments]
        what = f"mount {handle.mount}: {call.__name__} of descriptor {handle.file} {shown}"
        self._compare(what, *(_attempt(call, file, *arguments) for file in (handle.file, handle.local)))

    def _call_by_name(self, mount: int, call, names, *arguments) -> None:
        results = [
            _attempt(call, *(directory / name for name in names), *arguments)
            for directory in (self._directories[mount], self._local)
        ]
        self._compare(f"mount {mount}: {call.__name__} {names} {arguments}", *results)

    def _open_file(self, mount: int, name: str, flags: int) -> Handle | None:
        if flags & os.O_TRUNC:
            self._order(mount, self._find_ino(name))
        file, error = _attempt(os.open, self._directories[mount] / name, flags | os.O_RDWR, 0o644)
        local, expected = _attempt(os.open, self._local / name, flags | os.O_RDWR, 0o644)
        if error != expected and None in (error, expected):
            os.close(local if error else file)
        self._compare(f"mount {mount}: open {name} with {flags:#o} as {file}", error, expected)
        if error:
            return None
        self._handles.append(Handle(mount, file, local, os.fstat(local).st_ino, bool(flags & os.O_APPEND)))
        return self._handles[-1]

    def _reopen_and_read(self, mount: int, name: str) -> None:
        self._order(mount, self._find_ino(name))
        if handle := self._open_file(mount, name, 0):
            self._check_content(handle)
            self._close_handle(handle)

    def _check_content(self, handle: Handle) -> None:
        self._call(handle, os.lseek, 0, os.SEEK_END)
        self._call(handle, _read_all)

    # --- ordering

    def _order(self, mount: int, ino: int | None, start: int = 0, end: int = END) -> None:
        """Sync or close the other mounts' handles whose unordered writes overlap a range."""
        for handle, ranges in list(self._unordered.items()):
            overlaps = any(low < end and start < high for low, high in ranges)
            if handle.mount != mount and handle.ino == ino and overlaps:
                self._rng.choice([self._sync_handle, self._sync_handle, self._close_handle])(handle)

    def _sync_handle(self, handle: Handle) -> None:
        self._unordered.pop(handle, None)
        self._call(handle, os.fsync)

    def _close_handle(self, handle: Handle) -> None:
        self._handles.remove(handle)
        self._unordered.pop(handle, None)
        self._call(handle, os.close)
        self._sync_batches(handle.mount)

    def _sync_batches(self, mount: int) -> None:
        if self._is_batched:
            directory = os.open(self._directories[mount], os.O_RDONLY)
            try:
                os.fsync(directory)
            finally:
                os.close(directory)

    def _reopen(self, mount: int, name: str) -> None:
        """Make the mount notice that another one has removed or replaced the name."""
        if handle := self._open_file(mount, name, 0):
            self._close_handle(handle)

    def _change_names(self, mount: int, call, names) -> None:
        """Unlink or rename. Other mounts may then get ESTALE for a file that has lost its name."""
        self._order(mount, self._find_ino(names[-1]))
        for name in names:
            self._reopen(mount, name)
        removed = self._find_ino(names[-1]) if self._find_ino(names[0]) else None
        self._call_by_name(mount, call, names)
        self._sync_batches(mount)
        for handle in [other for other in self._handles if other.ino == removed and other.mount != mount]:
            self._reopen_and_read(handle.mount, names[-1])
            error = _attempt(os.fsync, handle.file)[1]
            self._compare(f"fsync of the removed file {handle.file}", error or "ESTALE", "ESTALE")
            self._close_handle(handle)

    # --- choosing

    def _find_ino(self, name: str) -> int | None:
        return (self._local / name).stat().st_ino if (self._local / name).exists() else None

    def _pick_name(self) -> str:
        return self._rng.choices(NAMES, (6, 2, 1))[0]

    def _pick_offset(self) -> int:
        return self._rng.randrange(self._rng.choice(self._offsets))

    def _pick_data(self) -> bytes:
        return bytes([self._rng.randrange(1, 256)]) * self._rng.choice([1, 30, 4_096, 9_000])

    def _pick_handle(self, mount: int, *, appends: bool | None = None) -> Handle | None:
        handles = [h for h in self._handles if h.mount == mount and appends in (None, h.appends)]
        if handles:
            return self._rng.choice(handles)
        return self._open_file(mount, self._pick_name(), os.O_APPEND if appends else 0)

    # --- operations

    def _create(self, mount: int) -> None:
        name, flags = self._pick_name(), self._rng.choice([0, os.O_TRUNC, os.O_EXCL, os.O_APPEND])
        if self._find_ino(name):
            flags &= ~os.O_TRUNC
        elif flags & os.O_EXCL:
            self._reopen(mount, name)
        self._open_file(mount, name, os.O_CREAT | flags)

    def _open(self, mount: int) -> None:
        self._open_file(mount, self._pick_name(), 0)

    def _overwrite(self, mount: int) -> None:
        self._open_file(mount, self._pick_name(), os.O_TRUNC | self._rng.choice([0, os.O_CREAT]))

    def _truncate(self, mount: int) -> None:
        size, name = self._pick_offset(), self._pick_name()
        if self._rng.random() < 0.3:
            self._order(mount, self._find_ino(name), size)
            self._call_by_name(mount, os.truncate, [name], size)
        elif handle := self._pick_handle(mount):
            self._order(mount, handle.ino, size)
            self._call(handle, os.ftruncate, size)

    def _allocate(self, mount: int) -> None:
        if handle := self._pick_handle(mount):
            self._order(mount, handle.ino, END - 1)  # only appends
            self._call(handle, os.posix_fallocate, self._pick_offset(), 10)

    def _write(self, mount: int) -> None:
        if handle := self._pick_handle(mount, appends=False):
            start, data = self._pick_offset(), self._pick_data()
            self._order(mount, handle.ino, start, start + len(data))
            self._call(handle, os.pwrite, data, start)
            self._unordered.setdefault(handle, []).append((start, start + len(data)))

    def _append(self, mount: int) -> None:
        if handle := self._pick_handle(mount, appends=True):
            self._order(mount, handle.ino)
            self._call(handle, os.write, self._pick_data())
            self._unordered[handle] = [(0, END)]

    def _rename(self, mount: int) -> None:
        self._change_names(mount, os.rename, self._rng.sample(NAMES, 2))

    def _unlink(self, mount: int) -> None:
        self._change_names(mount, os.unlink, [self._pick_name()])

    def _fsync(self, mount: int) -> None:
        if handle := self._pick_handle(mount):
            self._sync_handle(handle)

    def _close(self, mount: int) -> None:
        if handle := self._pick_handle(mount):
            self._close_handle(handle)

    def _read(self, mount: int) -> None:
        if self._rng.random() < 0.4:
            self._reopen_and_read(mount, self._pick_name())
        elif handle := self._pick_handle(mount):
            self._order(mount, handle.ino)
            self._sync_handle(handle)
            self._check_content(handle)
