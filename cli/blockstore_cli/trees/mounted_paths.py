"""Local paths inside a mount, which `fs rm`, `fs du` and `fs cp` resolve to the path in its file tree."""

from __future__ import annotations

import errno
import os
import posixpath
import sys
from pathlib import Path
from typing import NamedTuple

import msgspec

import blockstore
from blockstore.api.internal import SUPERUSER, PosixUser, as_user, identify_tree, snapshot_record_of
from blockstore.errors import InvalidRequest, NotFound, Unavailable
from blockstore.formatting import escape_name
from blockstore.trees.mount_description import (
    DESCRIPTION_XATTR,
    FLUSH_XATTR,
    TYPE,
    FlushReport,
    MountDescription,
)
from blockstore.trees.mount_table import read_known_mounts
from blockstore_cli.address import is_object_address
from blockstore_cli.trees.paths import TreePathArgument, open_tree, parse_tree_path


class MountedPath(NamedTuple):
    """A local path, and what its mount says about it.

    Attributes:
        local: The path without symbolic links, except possibly its last component.
        path: The path in the tree, including any `.snapshots`.
        directory: The path in the tree that `mount` describes: `path` itself, or else its parent.
        inner_mount: A mount point at or below the path, which hides a part of the tree, or "".
    """

    local: str
    path: str
    directory: str
    mount: MountDescription
    is_read_only: bool
    inner_mount: str
    is_mount_point: bool


class OpenedPath(NamedTuple):
    tree: blockstore.FileTree  # It checks the caller's permissions if the path is inside a mount.
    argument: TreePathArgument
    report: FlushReport = FlushReport(True, ())


def is_local_path(text: str) -> bool:
    """Return True unless the argument can be TREE, or TREE[@SNAPSHOT]:PATH."""
    return text in (".", "..") or "/" in text.partition(":")[0].partition("@")[0]


def locate(text: str, *, follows_link: bool) -> MountedPath | None:
    """Return where a local path leads in a mounted tree, or None if it is not in one. It need not exist."""
    if sys.platform != "linux":
        return None
    parent, name = os.path.split(text.rstrip("/") or "/")
    is_followed = follows_link or name in ("", ".", "..")
    local = os.path.realpath(text) if is_followed else os.path.join(os.path.realpath(parent), name)
    if not os.path.isdir(parent or "."):  # `realpath` would drop a missing name before "..".
        return None
    is_directory = os.path.isdir(local) and not os.path.islink(local)
    directory, mounts = local if is_directory else os.path.dirname(local), read_known_mounts()

    def find_mount_point(path: str) -> str:
        return next(
            str(each)
            for each in (Path(path), *Path(path).parents)
            if str(each) in mounts or each == each.parent
        )

    mount_point = find_mount_point(directory)
    if mount_point not in mounts or mounts[mount_point].type != TYPE:
        return None
    entry = mounts[mount_point]
    for link in _list_links(text if is_followed else parent, set()):
        holder = mounts.get(find_mount_point(os.path.dirname(link)))
        if holder is not None and holder.type == TYPE and holder.device != entry.device:
            return None  # A symbolic link leads from one mounted tree into another.
    try:
        mount = msgspec.json.decode(os.getxattr(directory, DESCRIPTION_XATTR), type=MountDescription)
    except OSError as error:
        if error.errno in (errno.ENODATA, errno.ENOTSUP, errno.ENOENT):
            return None
        raise
    path, described = (
        posixpath.normpath(posixpath.join(entry.root, os.path.relpath(each, mount_point)))
        for each in (local, directory)
    )
    inner = (point for point in mounts if point != mount_point and Path(point).is_relative_to(local))
    is_read_only = (
        mount.is_read_only or bool(mount.snapshot) or mount.is_in_snapshots or "ro" in entry.options
    )
    return MountedPath(local, path, described, mount, is_read_only, next(inner, ""), local == mount_point)


def _list_links(path: str, links: set[str]) -> set[str]:
    """Add the real paths of the symbolic links that resolving `path` follows to `links`, and return it."""
    for prefix in (Path(path), *Path(path).parents):
        link = os.path.join(os.path.realpath(prefix.parent), prefix.name)
        if link not in links and os.path.islink(link):
            links.add(link)
            _list_links(os.path.join(os.path.dirname(link), os.readlink(link)), links)
    return links


def require_mounted(text: str, *, follows_link: bool) -> MountedPath:
    """Return the result of `locate`, or raise an error that names the accepted forms."""
    if (mounted := locate(text, follows_link=follows_link)) is None:
        os.stat(os.path.dirname(text.rstrip("/")) or ".")
        raise InvalidRequest(
            f"{escape_name(text)} is not inside a mounted file tree, or a symbolic link leads out of it."
        ).with_remedy("Name a path in a mount, or use the form TREE:/PATH.")
    return mounted


def parse_copy_argument(text: str) -> TreePathArgument | MountedPath | None:
    if is_object_address(text):
        return parse_tree_path(text)
    return None if text == "-" else locate(text, follows_link=True)


def tree_name_of(argument: TreePathArgument | MountedPath) -> str:
    return argument.mount.tree if isinstance(argument, MountedPath) else argument.tree


def flush_mount(mounted: MountedPath) -> FlushReport:
    """Make the mount store its buffered changes, or raise an error."""
    if sys.platform != "linux":
        raise AssertionError("`locate` finds mounts only on Linux")
    directory = mounted.local if mounted.path == mounted.directory else os.path.dirname(mounted.local)
    try:
        return msgspec.json.decode(os.getxattr(directory, FLUSH_XATTR), type=FlushReport)
    except OSError as error:
        raise Unavailable(
            f"the mount of {escape_name(mounted.local)} cannot store its changes: {error.strerror}"
        ).with_remedy("See the mount's log.") from error


def open_mounted(store: blockstore.Store, mounted: MountedPath) -> OpenedPath:
    """Return the tree or snapshot that the path shows, once the mount has stored its changes.

    Raises:
        InvalidRequest: The store does not have exactly that directory, or a mount hides a part of it.
    """
    mount, shown = mounted.mount, escape_name(mounted.local)
    if not mount.inode:
        raise InvalidRequest(f"An earlier release serves the mount of {shown}.").with_remedy(
            "Mount the tree again, or use the form TREE:/PATH."
        )
    if mounted.inner_mount:
        raise InvalidRequest(
            f"Another file system is mounted on {escape_name(mounted.inner_mount)}."
        ).with_remedy("Unmount it, or name a path that does not contain it.")
    tree = open_same_tree(store, mounted)
    report = FlushReport(True, ()) if mount.sequence else flush_mount(mounted)
    path, directory = mounted.path, mounted.directory
    if mount.is_in_snapshots:
        path, directory = map(_without_snapshots, (path, directory))
        if (
            snapshot := next(
                (each for each in tree.snapshots() if _sequence_of(each) == mount.sequence), None
            )
        ) is None:
            raise InvalidRequest(f"{shown} is not inside a single snapshot.")
        tree = snapshot
    if not tree.exists(directory) or tree.stat(directory).st_ino != mount.inode:
        raise InvalidRequest(f"{shown} is no longer at {escape_name(path)} in the file tree.").with_remedy(
            "A directory above it was renamed. Use the form TREE:/PATH."
        )
    user = PosixUser(os.geteuid(), os.getegid(), frozenset(os.getgroups()), obeys_acls=mount.enforces_acls)
    if not mount.checks_modes:
        user = SUPERUSER
    return OpenedPath(
        as_user(tree, user), TreePathArgument(tree.name, tree.snapshot_name, path, user), report
    )


def open_same_tree(store: blockstore.Store, mounted: MountedPath) -> blockstore.FileTree:
    mount = mounted.mount
    try:
        tree = store.file_tree(mount.tree)
        tree = tree.at(mount.snapshot) if mount.snapshot else tree
        if identify_tree(tree) == mount.identity:
            return tree
    except NotFound:
        pass
    raise InvalidRequest(
        f"{escape_name(mounted.local)} shows the file tree {mount.tree!r} of another store, or a deleted one."
    ).with_remedy("Select the mount's store with --store.")


def _sequence_of(snapshot: blockstore.FileTree) -> int:
    record = snapshot_record_of(snapshot)
    return -1 if record is None else record.sequence


def _without_snapshots(path: str) -> str:
    """Return the path that `DIRECTORY/.snapshots[/.by-time]/NAME/REST` has inside the snapshot."""
    directory, _, rest = f"{path}/".partition("/.snapshots/")
    return posixpath.normpath(f"{directory}/{rest.removeprefix('.by-time/').partition('/')[2]}")


def refuse_read_only(mounted: MountedPath) -> None:
    if mounted.is_read_only:
        raise OSError(errno.EROFS, os.strerror(errno.EROFS), mounted.local)


def open_argument(store: blockstore.Store, argument: TreePathArgument | MountedPath) -> OpenedPath:
    if isinstance(argument, MountedPath):
        return open_mounted(store, argument)
    return OpenedPath(open_tree(store, argument), argument)
