"""Copying local files and directories into a file tree.

Contents, links, modes, owners, times and extended attributes are preserved. The files of a directory are
created in batches, because a commit with hundreds of entries costs little more than a commit with one. Each
file appears atomically, so an interrupted copy can be repeated. Each target directory is listed once, and
files that are already up to date are not read again.

A source without POSIX ACLs, such as FAT or macOS, cannot have revoked any, so existing entries keep theirs.
"""

from __future__ import annotations

import errno
import os
import stat
import time
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import BinaryIO, Protocol

from blockstore.devices.sparse_file import read_stream
from blockstore.errors import FileChanged
from blockstore.ids import MiB
from blockstore.models.tree import XATTR_BYTES_MAX, clamp_time
from blockstore.models.tree_acls import ACL_NAMES, plan_xattr_copy
from blockstore.models.tree_rules import DEPTH_MAX, check_xattrs
from blockstore.portability import ENOATTR, get_xattr, list_xattrs
from blockstore.sync.callbacks import Copied, OnProgress, OnSkipped, raise_on_skipped
from blockstore.sync.change_clock import ChangeClock
from blockstore.sync.copy_records import CopyRecords
from blockstore.sync.download import exists_error, hide_temp_path, is_per_file_error, new_temp_name
from blockstore.sync.entry_filter import EntryFilter
from blockstore.sync.file_permissions import has_custom_macos_acl, lacks_acl_support
from blockstore.sync.filter_rules import INCLUDE_ALL, PathFilter
from blockstore.sync.overlaps import into_itself_error, is_same_file
from blockstore.sync.protected import STORE_IN_USE, StoreNotCopied, check_source, why_protected
from blockstore.sync.stable_read import copy_stable, read_small
from blockstore.sync.tree_comparison import TreeComparison, open_regular
from blockstore.sync.walker import list_directory
from blockstore.trees.atomic_write import AtomicFileWriter, NewTreeEntry
from blockstore.trees.metadata import TreeEntry

BATCH_FILES_MAX = 300
BATCH_BYTES_MAX = 8 * MiB

FATAL_UPLOAD_ERRNOS = frozenset({errno.EMFILE, errno.ENFILE})

ExistingEntries = Mapping[str, TreeEntry]


class UploadTarget(Protocol):
    """The methods of a blocking `FileTree` that an upload uses."""

    def stat(self, path: str, *, follow_symlinks: bool = True) -> os.stat_result: ...

    def read(self, path: str, start: int = 0, length: int = -1) -> bytes: ...

    def exists(self, path: str) -> bool: ...

    def _identify(self) -> str: ...

    def scandir(self, path: str) -> Sequence[TreeEntry]: ...

    def mkdir(
        self, path: str, mode: int = 0o755, *, parents: bool = False, exist_ok: bool = False
    ) -> None: ...

    def _create_many(self, folder: str, names: Sequence[NewTreeEntry]) -> None: ...

    def _whole_file(self) -> AtomicFileWriter: ...

    def link(self, source: str, path: str) -> None: ...

    def readlink(self, path: str) -> str: ...

    def unlink(self, path: str) -> None: ...

    def rename(self, source: str, target: str) -> None: ...

    def getxattrs(self, path: str, *, follow_symlinks: bool = True) -> Mapping[str, bytes]: ...

    def setxattrs(
        self, path: str, changes: Mapping[str, bytes | None], *, follow_symlinks: bool = True
    ) -> None: ...

    def set_attributes(
        self, path: str, *, mode: int | None = None, uid: int = -1, gid: int = -1,
        ns: tuple[int, int] | None = None, follow_symlinks: bool = True,
    ) -> None: ...  # fmt: skip


def copy_in(
    tree: UploadTarget,
    source: str,
    target: str,
    on_progress: OnProgress,
    on_left_out: OnSkipped = raise_on_skipped,
    selection: PathFilter = INCLUDE_ALL,
    *,
    replace: bool = False,
) -> Copied:
    """Copy the contents of the local directory `source` into `target`, which is created if necessary.

    Existing directories and up-to-date files are accepted, so an interrupted copy can be repeated. With
    `replace`, other existing entries are each replaced atomically, except that a directory is never replaced
    by a file. Files that are deleted from `source` during the copy are ignored.

    Raises:
        FileExistsError: A different entry exists in the target and must not be replaced.
    """
    check_source(source)
    upload = _TreeUpload(tree, on_progress, on_left_out, EntryFilter(selection, source), replace)
    entries = upload.entries(source)
    keeps_acls = lacks_acl_support(_follow(source)) and tree.exists(target)
    tree.mkdir(target, parents=True, exist_ok=True)
    with upload.records:
        upload.fill(source, entries, target.rstrip("/"), upload.open_target(target))
    if not upload.entry_filter.is_only_ancestor(source):
        upload_attributes(tree, source, target, on_left_out, keeps_acls=keeps_acls)
    upload.entry_filter.report_missing(on_left_out)
    return Copied(upload.n_names, upload.n_bytes)


class _TreeUpload:
    def __init__(
        self,
        tree: UploadTarget,
        on_progress: OnProgress,
        on_left_out: OnSkipped,
        entry_filter: EntryFilter,
        replaces: bool,
    ) -> None:
        self._tree, self._on_progress, self._on_skipped = tree, on_progress, on_left_out
        self.entry_filter, self._replaces = entry_filter, replaces
        self.records = CopyRecords()
        self._comparison = TreeComparison(tree, self.records, is_upload=True)
        # The first copied path of each hard-linked inode.
        self._hard_link_paths: dict[tuple[int, int], str] = {}
        self.n_names = self.n_bytes = 0
        self._n_equal = 0  # Entries that already existed in the target.
        self._target_status: os.stat_result | None = None
        self._was_target_empty = True

    def _advance(self, n_names: int, n_bytes: int) -> None:
        """Add to the totals of names and bytes, and report the progress."""
        self.n_names += n_names
        self.n_bytes += n_bytes
        self._on_progress(n_names, n_bytes)

    def list(self, folder: str) -> ExistingEntries:
        """Return the existing entries of a tree directory, by name."""
        return {entry.name: entry for entry in self._tree.scandir(folder)}

    def open_target(self, target: str) -> ExistingEntries:
        """Return the top directory's entries, and remember it, because a mount can show it in the source."""
        self._target_status, existing = self._tree.stat(target), self.list(target)
        self._was_target_empty = not existing
        return existing

    def entries(self, folder: str) -> Sequence[os.DirEntry[str]]:
        """Return the selected entries of a local directory."""
        return self.entry_filter.of(_entries(folder), lambda entry: entry.is_dir(follow_symlinks=False))

    def fill(
        self, source: str, entries: Sequence[os.DirEntry[str]], target: str, existing: ExistingEntries
    ) -> None:
        """Copy `entries` into the tree directory `target`, which is "" for the root."""
        folders: list[os.DirEntry[str]] = []
        batch = _EntryBatch(self._tree, target or "/", self._advance)
        for entry in entries:
            with self._skip_on_error(entry.path):
                if entry.is_dir(follow_symlinks=False):
                    folders.append(entry)
                else:
                    self._copy(entry, f"{target}/{entry.name}", existing, batch)
        batch.flush()
        self.records.save(source)
        for entry in folders:
            if why_protected(entry.path) == STORE_IN_USE:
                self._on_skipped(entry.path, StoreNotCopied(entry.path))
                continue
            if self._target_status and is_same_file(self._tree, self._target_status, entry.path):
                if not self._was_target_empty:
                    self._on_skipped(entry.path, into_itself_error(entry.path))
                continue
            with self._skip_on_error(entry.path):
                children, path = self.entries(entry.path), f"{target}/{entry.name}"
                previous, n_before = existing.get(entry.name), self.n_names - self._n_equal
                self.fill(entry.path, children, path, self._open_folder(path, previous))
                is_same = previous is not None and n_before == self.n_names - self._n_equal
                if previous is None or not is_same or not _has_attributes(previous, entry.path):
                    existed = previous is not None and previous.is_dir()
                    upload_attributes(self._tree, entry.path, path, self._on_skipped, keeps_acls=existed)
                else:
                    _report_macos_acl(entry.path, self._on_skipped)
                self._n_equal += previous is not None
                self._advance(1, 0)

    @contextmanager
    def _skip_on_error(self, path: str) -> Generator[None]:
        """Report and suppress errors that affect only `path`. Ignore a file that was deleted concurrently."""
        try:
            yield
        except FileNotFoundError:
            if os.path.lexists(path):
                raise
        except (FileChanged, OSError) as error:
            if not is_per_file_error(error, FATAL_UPLOAD_ERRNOS):
                raise
            self._on_skipped(path, error)

    def _open_folder(self, path: str, existing: TreeEntry | None) -> ExistingEntries:
        """Create the tree directory if necessary, and return its entries."""
        if existing is not None and self._replaces and not existing.is_dir():
            self._tree.unlink(path)
            existing = None
        if existing is None:
            try:
                self._tree.mkdir(path)
            except FileExistsError:  # Another client created it first.
                pass
            except OSError as error:
                if error.errno == errno.ENAMETOOLONG:
                    error.strerror = f"a file tree supports at most {DEPTH_MAX} levels of nested directories"
                raise
            else:
                return {}
        try:
            return self.list(path)
        except NotADirectoryError:
            raise exists_error(path) from None

    def _copy(
        self, entry: os.DirEntry[str], path: str, existing: ExistingEntries, batch: _EntryBatch
    ) -> None:
        """Upload, replace or hard-link one entry as needed; new small entries join the batch."""
        status = entry.stat(follow_symlinks=False)
        identity, previous = (status.st_dev, status.st_ino), existing.get(entry.name)
        first = self._hard_link_paths.get(identity)
        if previous is not None:
            if not self._is_current(previous, entry.path, status, first) or self._is_retargeted(entry, path):
                batch.flush()
                if not self._replaces:
                    raise exists_error(path)
                is_same_type = stat.S_IFMT(previous.stat().st_mode) == stat.S_IFMT(status.st_mode)
                acls = _read_kept_acls(entry.path, previous.xattrs) if is_same_type else {}
                self._replace(entry, path, status, first, acls)
            else:
                self._n_equal += 1
                _report_macos_acl(entry.path, self._on_skipped)
                if self._replaces:
                    self._update_attributes(entry, path, status, previous)
                else:
                    self._report_missing_xattrs(entry.path, previous)
            self._advance(1, status.st_size if stat.S_ISREG(status.st_mode) else 0)
        elif first is not None:
            batch.flush()
            self._tree.link(first, path)
            self._advance(1, 0)
        elif stat.S_ISREG(status.st_mode):
            with open(entry.path, "rb", 0, opener=open_regular) as file:
                origin = self.records.clock.read_version(file.fileno())
                content = read_small(file)
                if content is None:
                    batch.flush()
                    self._advance(1, self._copy_file(file, path))
                else:
                    new = _build_entry(file.fileno(), entry.path, *content, self._on_skipped)
                    batch.add(new._replace(origin=origin))
        else:
            batch.add(self._build_special_entry(entry, status))
        if status.st_nlink > 1:
            self._hard_link_paths[identity] = path

    def _copy_file(self, file: BinaryIO, path: str, acls: Mapping[str, bytes] = {}) -> int:
        return copy_file(
            self._tree, file, path, on_left_out=self._on_skipped, exclusive=True, acls=acls,
            clock=self.records.clock,
        )  # fmt: skip

    def _replace(
        self,
        entry: os.DirEntry[str],
        path: str,
        status: os.stat_result,
        first: str | None,
        acls: Mapping[str, bytes],
    ) -> None:
        """Replace a tree entry atomically through a temporary name. Other hard links keep the old file."""
        folder, hidden = os.path.dirname(path), new_temp_name()
        temp_path = f"{folder}/{hidden}"
        try:
            if first is not None:
                self._tree.link(first, temp_path)
            elif stat.S_ISREG(status.st_mode):
                with open(entry.path, "rb", 0, opener=open_regular) as file:
                    self._copy_file(file, temp_path, acls)
            else:
                new = self._build_special_entry(entry, status)
                self._tree._create_many(
                    folder or "/", [new._replace(name=hidden, xattrs={**new.xattrs, **acls})]
                )
            with hide_temp_path(path, temp_path):
                self._tree.rename(temp_path, path)
        except BaseException:
            with suppress(FileNotFoundError):
                self._tree.unlink(temp_path)
            raise

    def _report_missing_xattrs(self, source: str, existing: TreeEntry) -> None:
        """Report the attributes that an accepted copy lacks, so that a repetition does not hide them."""
        xattrs = _xattrs(source, source, self._on_skipped)
        if xattrs.items() - existing.xattrs.items() and _can_store(xattrs, source, self._on_skipped):
            reason = "its existing copy has other extended attributes, which --replace would update"
            self._on_skipped(source, OSError(errno.ENODATA, reason, source))

    def _update_attributes(
        self, entry: os.DirEntry[str], path: str, status: os.stat_result, existing: TreeEntry
    ) -> None:
        """Update the attributes of a tree entry whose content is up to date."""
        stored, xattrs = existing.stat(), _xattrs(entry.path, entry.path, self._on_skipped, existing.xattrs)
        current = existing.xattrs
        xattrs |= _read_kept_acls(entry.path, current)
        if current != xattrs and stored.st_nlink > 1:  # Another name may have been updated since the listing.
            current = self._tree.getxattrs(path, follow_symlinks=False)
        if current != xattrs and _can_store(xattrs, entry.path, self._on_skipped):
            removed = {name: None for name in current.keys() - xattrs.keys() if _is_removed(entry.path, name)}
            if removed or xattrs.items() - current.items():
                changes = plan_xattr_copy(status.st_mode, xattrs, current)
                self._tree.setxattrs(path, {**changes, **removed}, follow_symlinks=False)
        if (stored.st_mode, stored.st_uid, stored.st_gid) != (status.st_mode, status.st_uid, status.st_gid):
            self._tree.set_attributes(
                path, mode=None if entry.is_symlink() else status.st_mode, uid=status.st_uid,
                gid=status.st_gid, follow_symlinks=False,
            )  # fmt: skip
        elif existing.xattrs == xattrs:
            return
        self._comparison.keep_record(existing, entry.path, status)

    def _build_special_entry(self, entry: os.DirEntry[str], status: os.stat_result) -> NewTreeEntry:
        """Build the new tree entry for a symlink or special file."""
        data = os.fsencode(os.readlink(entry.path)) if entry.is_symlink() else b""
        return _build_entry(entry.path, entry.path, status, data, self._on_skipped)

    def _is_retargeted(self, entry: os.DirEntry[str], path: str) -> bool:
        """Return True if the entry is a symlink whose copy in the tree points somewhere else."""
        return entry.is_symlink() and os.readlink(entry.path) != self._tree.readlink(path)

    def _is_current(
        self, existing: TreeEntry, source: str, status: os.stat_result, first: str | None
    ) -> bool:
        """Return True if the tree entry is up to date.

        `first` is an already copied hard link to the same file.
        """
        if first is not None:
            return self._tree.stat(first, follow_symlinks=False).st_ino == existing.inode()
        if not may_be_up_to_date(existing.stat(), status.st_mode, status.st_size, status.st_mtime_ns):
            return False
        return self._comparison.has_same_content(existing, source, status)


class _EntryBatch:
    """A batch of entries that are waiting to be created in one directory."""

    def __init__(self, tree: UploadTarget, folder: str, on_created: OnProgress) -> None:
        self._tree, self._folder, self._on_created = tree, folder, on_created
        self._waiting: list[NewTreeEntry] = []
        self._n_bytes = 0

    def add(self, entry: NewTreeEntry) -> None:
        """Queue an entry for creation, first flushing the batch if it is full."""
        if len(self._waiting) == BATCH_FILES_MAX or self._n_bytes + len(entry.data) > BATCH_BYTES_MAX:
            self.flush()
        self._waiting.append(entry)
        self._n_bytes += len(entry.data)

    def flush(self) -> None:
        """Create the queued entries in the tree and report them."""
        if self._waiting:
            try:
                self._tree._create_many(self._folder, self._waiting)
            except FileExistsError:
                self._create_missing()
            self._on_created(len(self._waiting), self._n_bytes)
            self._waiting, self._n_bytes = [], 0

    def _create_missing(self) -> None:
        """Create only the missing entries, because another client is copying the same files."""
        existing = {entry.name: entry for entry in self._tree.scandir(self._folder)}
        missing = [
            new
            for new in self._waiting
            if new.name not in existing or not self._is_equal(existing[new.name], new)
        ]
        self._tree._create_many(self._folder, missing)

    def _is_equal(self, existing: TreeEntry, new: NewTreeEntry) -> bool:
        if not may_be_up_to_date(existing.stat(), new.mode, len(new.data), new.mtime):
            return False
        if existing.is_symlink():
            return os.fsencode(self._tree.readlink(existing.path)) == new.data
        return not existing.is_file() or self._tree.read(existing.path) == new.data


def copy_file(
    tree: UploadTarget,
    file: BinaryIO,
    path: str,
    advance: Callable[[int], object] = lambda n_bytes: None,
    *,
    on_left_out: OnSkipped = raise_on_skipped,
    exclusive: bool = False,
    acls: Mapping[str, bytes] = {},
    clock: ChangeClock | None = None,
) -> int:
    """Copy a newly opened, unbuffered local file to `path` atomically, and return the number of bytes.

    `advance` receives the number of newly copied bytes. As in a directory copy, a file that is up to date
    keeps the extended attributes that its source cannot hold. `acls` are those of a file that the caller
    will replace with the copy.

    Raises:
        FileChanged: The file changed during every attempt to read it.
    """
    if not stat.S_ISREG(os.fstat(file.fileno()).st_mode):
        return copy_stream(tree, file, path, advance)
    origin = (clock or ChangeClock()).read_version(file.fileno())
    with tree._whole_file() as writer:
        status, size = copy_stable(file, writer.write, writer.discard, advance)
        stored = {} if exclusive else _read_xattrs_if_up_to_date(tree, path, status)
        new = _build_entry(file.fileno(), str(file.name), status, b"", on_left_out, stored)
        kept = {name: value for name, value in stored.items() if not _is_removed(file.fileno(), name)}
        if not exclusive and lacks_acl_support(file.fileno()):
            with suppress(FileNotFoundError):
                acls = _read_kept_acls(file.fileno(), tree.getxattrs(path))
        xattrs = {**kept, **acls, **new.xattrs}
        if not _can_store(xattrs, str(file.name), on_left_out):
            xattrs = {**stored, **acls}
        _put(writer, path, new._replace(xattrs=xattrs, origin=origin), size, exclusive=exclusive)
    return size


def _read_xattrs_if_up_to_date(tree: UploadTarget, path: str, source: os.stat_result) -> Mapping[str, bytes]:
    """Return a tree file's extended attributes, or none if it is missing or differs from `source`."""
    with suppress(FileNotFoundError):
        if may_be_up_to_date(tree.stat(path), source.st_mode, source.st_size, source.st_mtime_ns):
            return tree.getxattrs(path)
    return {}


def copy_stream(tree: UploadTarget, file: BinaryIO, path: str, advance: Callable[[int], object]) -> int:
    """Copy a stream to a file, and return the number of bytes. An existing file keeps its permissions."""
    with tree._whole_file() as writer:
        size = read_stream(file, writer.write, advance)
        _put(writer, path, None, size)
    return size


def _put(
    writer: AtomicFileWriter, path: str, new: NewTreeEntry | None, size: int, *, exclusive: bool = False
) -> None:
    """Write a file atomically, naming the parent directory in a `FileNotFoundError`."""
    try:
        writer.put(path, new, size, exclusive=exclusive)
    except FileNotFoundError as error:
        error.filename = os.path.dirname(path)  # The parent directory is what is missing.
        raise


def _build_entry(
    file: int | str,
    path: str,
    status: os.stat_result,
    data: bytes,
    on_left_out: OnSkipped,
    stored_xattrs: Mapping[str, bytes] = {},
) -> NewTreeEntry:
    """Build the tree entry for a local path or descriptor, and report attributes that a tree cannot store."""
    xattrs = _xattrs(file, path, on_left_out, stored_xattrs)
    mtime, atime = clamp_time(status.st_mtime_ns), clamp_time(status.st_atime_ns)
    if not _can_store(xattrs, path, on_left_out):
        xattrs = dict(stored_xattrs)
    _report_macos_acl(path, on_left_out)
    if mtime != status.st_mtime_ns:
        message = (
            "its modification time could not be copied: file trees do not support dates after "
            f"{time.gmtime(mtime // 10**9).tm_year}"
        )
        on_left_out(path, OSError(errno.EOVERFLOW, message, path))
    name = os.path.basename(path)
    return NewTreeEntry(
        name, status.st_mode, status.st_uid, status.st_gid, mtime, atime, xattrs, status.st_rdev, data
    )


def _report_macos_acl(path: str, on_left_out: OnSkipped) -> None:
    if has_custom_macos_acl(path):
        reason = "its macOS ACL could not be copied: file trees store only POSIX ACLs"
        on_left_out(path, OSError(errno.ENOTSUP, reason, path))


def _can_store(xattrs: Mapping[str, bytes], path: str, on_left_out: OnSkipped) -> bool:
    """Return True if a tree can store these extended attributes, and otherwise report them."""
    try:
        check_xattrs(xattrs, path)
    except OSError as error:
        is_too_large = error.errno == errno.ENOSPC
        reason = (
            f"they exceed {XATTR_BYTES_MAX:,} bytes"
            if is_too_large
            else "an attribute name is not valid UTF-8"
        )
        on_left_out(
            path, OSError(errno.E2BIG, f"its extended attributes could not be copied: {reason}", path)
        )
        return False
    return True


def may_be_up_to_date(existing: os.stat_result, mode: int, size: int, mtime: int) -> bool:
    """Return True if a tree file has the given type, size and modification time."""
    kind = stat.S_IFMT(mode)
    has_size = kind in (stat.S_IFREG, stat.S_IFLNK)
    return (stat.S_IFMT(existing.st_mode), existing.st_mtime_ns) == (kind, clamp_time(mtime)) and (
        existing.st_size == size or not has_size
    )


def _has_attributes(existing: TreeEntry, source: str) -> bool:
    """Return True if a tree directory is known to have the attributes of the local directory `source`."""
    stored, local, errors = existing.stat(), os.stat(source), list[object]()
    xattrs = _xattrs(source, source, lambda _, error: errors.append(error))
    xattrs |= _read_kept_acls(source, existing.xattrs)
    return (stored.st_mode, stored.st_uid, stored.st_gid, stored.st_mtime_ns) == (
        local.st_mode, local.st_uid, local.st_gid, clamp_time(local.st_mtime_ns)
    ) and existing.xattrs == xattrs and not errors  # fmt: skip


def upload_attributes(
    tree: UploadTarget, source: str, target: str, on_left_out: OnSkipped, *, keeps_acls: bool = True
) -> None:
    """Copy the attributes of the local directory `source` to the tree directory `target`.

    A new directory has only inherited ACLs. Without `keeps_acls`, they are removed whatever the source.
    """
    stored = tree.getxattrs(target)
    new = _build_entry(_follow(source), source, os.stat(source), b"", on_left_out, stored)
    acls = _read_kept_acls(_follow(source), stored) if keeps_acls else {}
    if changes := plan_xattr_copy(new.mode, {**new.xattrs, **acls}, stored):
        tree.setxattrs(target, changes)
    tree.set_attributes(target, mode=new.mode, uid=new.uid, gid=new.gid, ns=(new.atime, new.mtime))


def _follow(directory: str) -> str:
    """Return a path that names the directory itself, even if `directory` is a symbolic link to it."""
    return os.path.realpath(directory) if os.path.islink(directory) else directory


def _xattrs(
    file: int | str, path: str, on_left_out: OnSkipped, stored: Mapping[str, bytes] = {}
) -> dict[str, bytes]:
    """Return a local file's extended attributes. Report unreadable ones, which keep their `stored` value."""

    def is_absent(subject: str, error: OSError, absent_errnos: Sequence[int]) -> bool:
        if error.errno in absent_errnos:
            return True
        if error.errno != errno.ENOENT:  # A file that was just deleted is not reported.
            on_left_out(path, OSError(errno.ENODATA, f"{subject} could not be read: {error.strerror}", path))
        return False

    try:
        names = list_xattrs(file)
    except OSError as error:
        unsupported = errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS
        return {} if is_absent("its extended attributes", error, unsupported) else dict(stored)
    xattrs: dict[str, bytes] = {}
    for name in names:
        try:
            xattrs[name] = get_xattr(file, name)
        except OSError as error:
            if not is_absent(f"its extended attribute {name!r}", error, [ENOATTR]) and name in stored:
                xattrs[name] = stored[name]
    return xattrs


def _read_kept_acls(source: int | str, stored: Mapping[str, bytes]) -> dict[str, bytes]:
    """Return the ACLs among the `stored` attributes, or none if `source` could hold ACLs of its own."""
    acls = {name: stored[name] for name in ACL_NAMES if name in stored}
    return acls if acls and lacks_acl_support(source) else {}


def _is_removed(file: int | str, name: str) -> bool:
    """Return True if a local file lacks an unlisted attribute that its file system could hold."""
    try:
        get_xattr(file, name)
    except OSError as error:
        return error.errno == ENOATTR
    return False


def _entries(folder: str) -> list[os.DirEntry[str]]:
    """Return the entries of a local directory, sorted by the bytes of their names."""
    return sorted(list_directory(folder), key=lambda entry: os.fsencode(entry.name))
