"""A differential test of several mounts against a local directory (invariant 16).

Every call goes to one mount and to the local directory, and the results must be equal. Creations, holes and
changes of size or permissions count immediately. A write stays unordered until its mount syncs or closes the
file, which the sequence does only at random or when another mount's next call depends on that write.

`shared_names.py` covers directories and symbolic links.
"""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import random
import stat
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from blockstore.config import INLINE_BYTES_MAX
from blockstore.gateway.fuse.cache.open_file import APPENDED_BYTES_MAX
from blockstore.gateway.fuse.handlers.files import FILE_DIRTY_BYTES_MAX, TINY_FILE_BYTES
from blockstore.gateway.fuse.handlers.resizing import KEEP_SIZE, PUNCH_HOLE, ZERO_RANGE
from blockstore.gateway.fuse.protocol import RENAME_NOREPLACE
from blockstore.models.tree import BLOCK_BYTES, SPAN_BYTES
from blockstore.models.tree_blocks import BLOCKS_MAX, CHANGE_BYTES_MAX, DENSE
from tests.support.acls import ACCESS, acl
from tests.support.mounts.takeover import exchange
from tests.support.system_calls import copy_file_range

NAMES = ("a", "b", "c")
END = 1 << 40
WEIGHTS = {
    "create": 4, "open": 5, "overwrite": 2, "truncate": 3, "allocate": 2, "write": 9, "append": 3,
    "rename": 2, "unlink": 2, "fsync": 1, "close": 2, "read": 5, "punch": 3, "zero": 2, "copy": 2, "clone": 2,
    "link": 2, "exchange": 1, "chmod": 2, "chown": 2, "set_acl": 1, "set_times": 1, "change_xattr": 2,
    "mknod": 1, "map": 2, "write_with_flags": 2,
}  # fmt: skip
THRESHOLDS = (
    (TINY_FILE_BYTES, BLOCK_BYTES),
    (BLOCK_BYTES, DENSE * BLOCK_BYTES, INLINE_BYTES_MAX),
    (BLOCK_BYTES, SPAN_BYTES // DENSE, BLOCKS_MAX * BLOCK_BYTES, CHANGE_BYTES_MAX, SPAN_BYTES),
    (BLOCK_BYTES, SPAN_BYTES, 2 * SPAN_BYTES),
)
"""The sizes at which a mount takes another path. Each seed uses one row, so that its ranges often overlap."""
BUFFER_THRESHOLDS = (SPAN_BYTES, APPENDED_BYTES_MAX, FILE_DIRTY_BYTES_MAX)
AT_FDCWD = -100
LIBC = ctypes.CDLL(None, use_errno=True)


class Mismatch(AssertionError):
    pass


@dataclass(eq=False)
class Handle:
    mount: int
    file: int  # in the mount
    local: int
    ino: int  # of the local file
    appends: bool


def attempt(call, *arguments):
    """Return the call's result and the name of its error."""
    try:
        return call(*arguments), None
    except OSError as error:
        return None, errno.errorcode[error.errno]


def _read_attributes(file: int):
    status = os.fstat(file)
    xattrs = {name: os.getxattr(file, name) for name in sorted(os.listxattr(file))}
    return oct(status.st_mode), status.st_uid, status.st_gid, xattrs


def _count_links(file: int) -> int:
    return os.fstat(file).st_nlink


def _read_mtime(file: int) -> int:
    return os.fstat(file).st_mtime_ns


def _read_type(path: Path) -> tuple[int, int]:
    status = path.lstat()
    return status.st_mode, status.st_rdev


def _utime(file: int, time_ns: int) -> None:
    os.utime(file, ns=(time_ns, time_ns))


def _rename_without_replacing(source: Path, target: Path) -> None:
    if LIBC.renameat2(AT_FDCWD, bytes(source), AT_FDCWD, bytes(target), RENAME_NOREPLACE):
        raise OSError(ctypes.get_errno(), "renameat2")


def _fallocate(file: int, mode: int, start: int, n_bytes: int) -> None:
    if LIBC.fallocate64(file, mode, ctypes.c_int64(start), ctypes.c_int64(n_bytes)):
        raise OSError(ctypes.get_errno(), "fallocate")


def _zero_locally(file: int, mode: int, start: int, n_bytes: int) -> None:
    """Do what `_fallocate` does with `ZERO_RANGE`, which tmpfs lacks."""
    _fallocate(file, PUNCH_HOLE | KEEP_SIZE, start, n_bytes)
    _fallocate(file, mode & KEEP_SIZE, start, n_bytes)


def _copy_range(source: int, target: int, n_bytes: int, source_start: int, target_start: int) -> int:
    n_copied = 0
    while count := copy_file_range(
        source, target, n_bytes - n_copied, source_start + n_copied, target_start + n_copied
    ):
        n_copied += count
    return n_copied


def _write_mapped(file: int, data: bytes, start: int, syncs: bool) -> None:
    with mmap.mmap(file, start + len(data)) as mapping:
        mapping[start:] = data
        if syncs:
            mapping.flush()


class SharedFiles:
    def __init__(self, roots, local: Path, seed: int, *, is_batched: bool = False, thresholds=()) -> None:
        """Work in a new directory of the mounts `roots`, which is named like `local`."""
        self._rng, self._local, self._is_batched = random.Random(seed), local, is_batched
        self._directories = [root / local.name for root in roots]
        self._handles: list[Handle] = []
        self._unordered: dict[Handle, list[tuple[int, int]]] = {}
        self._history = [f"seed {seed}"]
        self._thresholds = thresholds or THRESHOLDS[seed % len(THRESHOLDS)]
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
        self._compare(what, *(attempt(call, file, *arguments) for file in (handle.file, handle.local)))

    def _call_by_name(self, mount: int, call, names, *arguments) -> None:
        results = [
            attempt(call, *(directory / name for name in names), *arguments)
            for directory in (self._directories[mount], self._local)
        ]
        self._compare(f"mount {mount}: {call.__name__} {names} {arguments}", *results)

    def _open_file(self, mount: int, name: str, flags: int) -> Handle | None:
        if flags & os.O_TRUNC:
            self._order(mount, self._find_ino(name))
        file, error = attempt(os.open, self._directories[mount] / name, flags | os.O_RDWR, 0o644)
        local, expected = attempt(os.open, self._local / name, flags & ~os.O_DIRECT | os.O_RDWR, 0o644)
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
        self._call(handle, os.pread, os.fstat(handle.local).st_size + SPAN_BYTES, 0)
        self._call(handle, _read_attributes)
        self._call(handle, _count_links)

    # --- ordering

    def _order(self, mount: int, ino: int | None, start: int = 0, end: int = END) -> None:
        """Sync or close the other mounts' handles whose unordered writes overlap a range."""
        for handle, ranges in list(self._unordered.items()):
            overlaps = any(low < end and start < high for low, high in ranges)
            if handle.mount != mount and handle.ino == ino and overlaps:
                self._rng.choice([self._sync_handle, self._sync_handle, self._close_handle])(handle)

    def _catch_up(self, handle: Handle) -> None:
        """Make all earlier writes to a file visible through a handle."""
        self._order(handle.mount, handle.ino)
        self._sync_handle(handle)
        self._call(handle, os.lseek, 0, os.SEEK_END)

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
        """Change names. Other mounts may then get ESTALE for a file that has lost its last one."""
        self._order(mount, self._find_ino(names[-1]))
        for name in names:
            self._reopen(mount, name)
        removed = self._find_ino(names[-1]) if self._find_ino(names[0]) else None
        self._call_by_name(mount, call, names)
        self._sync_batches(mount)
        if removed in map(self._find_ino, NAMES):
            return
        for handle in [other for other in self._handles if other.ino == removed and other.mount != mount]:
            self._reopen_and_read(handle.mount, names[-1])
            error = attempt(os.fsync, handle.file)[1]
            self._compare(f"fsync of the removed file {handle.file}", error or "ESTALE", "ESTALE")
            self._close_handle(handle)

    # --- choosing

    def _find_ino(self, name: str) -> int | None:
        return (self._local / name).stat().st_ino if (self._local / name).exists() else None

    def _pick_name(self) -> str:
        return self._rng.choices(NAMES, (6, 2, 1))[0]

    def _pick_offset(self) -> int:
        threshold = self._rng.choice(self._thresholds)
        near = threshold + self._rng.choice([-1, 0, 0, 1])
        return self._rng.choice([0, self._rng.randrange(100), self._rng.randrange(threshold), near, near])

    def _pick_length(self) -> int:
        return self._pick_offset() or self._rng.choice([1, 30, 9_000])

    def _pick_data(self) -> bytes:
        """Return zeros, which may become a hole, or a pattern whose prime period exposes shifted bytes."""
        n_bytes, pattern = self._pick_length(), self._rng.randbytes(251)
        return bytes(n_bytes) if self._rng.random() < 0.1 else (pattern * (n_bytes // 251 + 1))[:n_bytes]

    def _pick_handle(self, mount: int, *, appends: bool | None = None) -> Handle | None:
        handles = [h for h in self._handles if h.mount == mount and appends in (None, h.appends)]
        if handles:
            return self._rng.choice(handles)
        return self._open_file(mount, self._pick_name(), os.O_APPEND if appends else 0)

    def _maybe_open_elsewhere(self, handle: Handle) -> Handle | None:
        """Often open the file on another mount, because later calls would soon hide a delayed change."""
        names = [name for name in NAMES if self._find_ino(name) == handle.ino]
        mount = self._rng.choice([other for other in range(len(self._directories)) if other != handle.mount])
        return self._open_file(mount, names[0], 0) if names and self._rng.random() < 0.5 else None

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
            mode = self._rng.choice([0, 0, KEEP_SIZE])
            self._call(handle, _fallocate, mode, self._pick_offset(), self._pick_length())

    def _punch(self, mount: int) -> None:
        self._zero_range(mount, PUNCH_HOLE | KEEP_SIZE)

    def _zero(self, mount: int) -> None:
        self._zero_range(mount, ZERO_RANGE | self._rng.choice([0, KEEP_SIZE]))

    def _zero_range(self, mount: int, mode: int) -> None:
        if handle := self._pick_handle(mount):
            start, n_bytes = self._pick_offset(), self._pick_length()
            self._order(mount, handle.ino, start, start + n_bytes)
            self._compare(
                f"mount {mount}: fallocate of descriptor {handle.file} {[mode, start, n_bytes]}",
                attempt(_fallocate, handle.file, mode, start, n_bytes),
                attempt(_zero_locally, handle.local, mode, start, n_bytes),
            )
            if other := self._maybe_open_elsewhere(handle):
                self._order(other.mount, other.ino, start, start + 1)
                self._call(other, os.pwrite, b"x", start)
                self._close_handle(other)
                if handle in self._handles:
                    self._catch_up(handle)
                    self._check_content(handle)

    def _write(self, mount: int) -> None:
        if handle := self._pick_handle(mount, appends=False):
            self._write_range(handle)

    def _write_range(self, handle: Handle) -> None:
        start, data = self._pick_offset(), self._pick_data()
        self._order(handle.mount, handle.ino, start, start + len(data))
        self._call(handle, os.pwrite, data, start)
        self._unordered.setdefault(handle, []).append((start, start + len(data)))

    def _write_with_flags(self, mount: int) -> None:
        flags = self._rng.choice([os.O_SYNC, os.O_DSYNC, os.O_DIRECT])
        if handle := self._open_file(mount, self._pick_name(), flags):
            self._write_range(handle)
            if flags != os.O_DIRECT:
                del self._unordered[handle]

    def _map(self, mount: int) -> None:
        """Write through a mapping. Linux writes whole pages back, so they must be current."""
        handle = self._pick_handle(mount, appends=False)
        if handle and (size := os.fstat(handle.local).st_size):
            self._catch_up(handle)
            start = self._pick_offset() % size
            self._call(
                handle, _write_mapped, self._pick_data()[: size - start], start, self._rng.random() < 0.5
            )

    def _copy(self, mount: int) -> None:
        if (source := self._pick_handle(mount)) and (target := self._pick_handle(mount, appends=False)):
            self._copy_between(source, target, self._pick_length(), self._pick_offset(), self._pick_offset())

    def _clone(self, mount: int) -> None:
        """Copy to the end of another file at a span boundary, which shares the stored data."""
        source, name = self._pick_handle(mount), self._rng.choice(NAMES)
        if source and self._find_ino(name) != source.ino:
            target = self._open_file(mount, name, os.O_CREAT)
            start = self._rng.randrange(0, os.fstat(source.local).st_size + 1, SPAN_BYTES)
            size = min(start, self._pick_offset())
            self._order(mount, target.ino, size)
            self._call(target, os.ftruncate, size)
            self._copy_between(source, target, self._rng.choice([END, self._pick_length()]), start, start)

    def _copy_between(self, source: Handle, target: Handle, n_bytes: int, origin: int, start: int) -> None:
        self._catch_up(source)
        self._order(target.mount, target.ino, start, start + n_bytes)
        self._compare(
            f"mount {target.mount}: copy from {source.file} to {target.file} {[n_bytes, origin, start]}",
            attempt(_copy_range, source.file, target.file, n_bytes, origin, start),
            attempt(_copy_range, source.local, target.local, n_bytes, origin, start),
        )
        self._unordered.setdefault(target, []).append((start, start + n_bytes))

    def _append(self, mount: int) -> None:
        if handle := self._pick_handle(mount, appends=True):
            self._order(mount, handle.ino)
            self._call(handle, os.write, self._pick_data())
            self._unordered[handle] = [(0, END)]

    def _rename(self, mount: int) -> None:
        call = self._rng.choice([os.rename, os.rename, _rename_without_replacing])
        self._change_names(mount, call, self._rng.sample(NAMES, 2))

    def _exchange(self, mount: int) -> None:
        self._change_names(mount, exchange, self._rng.sample(NAMES, 2))

    def _link(self, mount: int) -> None:
        self._change_names(mount, os.link, self._rng.sample(NAMES, 2))

    def _mknod(self, mount: int) -> None:
        kind = self._rng.choice([stat.S_IFREG, stat.S_IFREG, stat.S_IFIFO, stat.S_IFSOCK, stat.S_IFCHR])
        name = self._pick_name() if kind == stat.S_IFREG else f"special{len(self._history)}"
        self._reopen(mount, name)
        self._call_by_name(mount, os.mknod, [name], kind | 0o640, os.makedev(1, 3))
        self._sync_batches(mount)
        if kind != stat.S_IFREG:
            self._call_by_name(self._rng.randrange(len(self._directories)), _read_type, [name])

    def _change_attribute(self, mount: int, call, *arguments) -> None:
        if self._rng.random() < 0.3:
            name = self._pick_name()
            self._reopen(mount, name)
            self._call_by_name(mount, call, [name], *arguments)
            self._sync_batches(mount)
        elif handle := self._pick_handle(mount):
            self._call(handle, call, *arguments)
            self._sync_batches(mount)
            if other := self._maybe_open_elsewhere(handle):
                self._call(other, _read_attributes)
                self._close_handle(other)

    def _chmod(self, mount: int) -> None:
        self._change_attribute(mount, os.chmod, self._rng.randrange(0o1000))

    def _chown(self, mount: int) -> None:
        uid, gid = self._rng.sample(range(1_000, 2_000), 2)
        self._change_attribute(mount, os.chown, *self._rng.choice([(uid, gid), (uid, -1), (-1, gid)]))

    def _set_acl(self, mount: int) -> None:
        entries = self._rng.choice([("u:", "g:", "o:"), ("u:", "u:1001", "g:", "m:", "o:")])
        value = acl(" ".join(f"{entry}:{self._rng.randrange(8)}" for entry in entries))
        self._change_attribute(mount, os.setxattr, ACCESS, value)

    def _change_xattr(self, mount: int) -> None:
        name, value = (
            self._rng.choice(["user.a", "user.b"]),
            self._rng.randbytes(self._rng.choice([0, 3, 900])),
        )
        if self._rng.random() < 0.3:
            self._change_attribute(mount, os.removexattr, name)
        else:
            flags = self._rng.choice([0, os.XATTR_CREATE, os.XATTR_REPLACE])
            self._change_attribute(mount, os.setxattr, name, value, flags)

    def _set_times(self, mount: int) -> None:
        """Set the times, which are stored with the mount's buffered writes, and read them on any mount."""
        name = self._pick_name()
        if handle := self._open_file(mount, name, 0):
            self._order(mount, handle.ino)
            self._call(handle, _utime, self._rng.randrange(10**18))
            if any(other.ino == handle.ino for other in self._unordered):
                self._sync_handle(handle)
            self._sync_batches(mount)
            self._call(self._open_file(self._rng.randrange(len(self._directories)), name, 0), _read_mtime)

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
            self._catch_up(handle)
            self._check_content(handle)
