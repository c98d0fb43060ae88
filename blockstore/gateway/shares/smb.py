"""The section of smb.conf that shares a mounted directory."""

from __future__ import annotations

import os
import re
import shlex

from blockstore.gateway.fuse.cache.nodes import BY_TIME, SNAPSHOTS
from blockstore.gateway.fuse.snapshot_times import TIME_FORMAT
from blockstore.gateway.shares.directory import (
    ShareConfiguration,
    SharedDirectory,
    check_shareable,
    find_permission_warnings,
    format_header,
    format_mount_unit,
    refusal,
)

SERVICE = "smbd.service"
VERSIONS_DIRECTORY = os.fsdecode(SNAPSHOTS + b"/" + BY_TIME)
_SHARE_NAME = re.compile(r"\w([\w.@ -]{0,77}[\w-])?\$?")
_RESERVED_NAMES = {"global", "globals", "homes", "printers", "ipc$", "print$", "admin$"}
"""Sections that have a special meaning. Samba ignores case and spaces when it compares them."""
_ALTERED_BY_SAMBA = re.compile(r'[%"]|  | $')
"""smb.conf has no escapes: Samba substitutes variables, removes quotes, and collapses and trims spaces."""
_LAZY_UNMOUNT_ADVICE = (
    "# Run `chattr +i` on the mount point while nothing is mounted on it. Otherwise, a connected client",
    "# may write to the local disk after a lazy unmount.",
)


def configure_smb(directory: SharedDirectory, name: str | None) -> ShareConfiguration:
    """Return the share's section. Raise InvalidRequest if Samba cannot share the directory under `name`."""
    check_shareable(directory)
    if _ALTERED_BY_SAMBA.search(directory.path) or directory.mount_point.endswith(" "):
        raise refusal(
            f"smb.conf cannot express the path {directory.path!r}.",
            "Use a path without percent signs, double quotes, and repeated or trailing spaces.",
        )
    name = _default_name(directory) if name is None else name
    if not _SHARE_NAME.fullmatch(name) or "  " in name or name.lower().replace(" ", "") in _RESERVED_NAMES:
        raise refusal(
            f"{name!r} is reserved or is not valid as the name of a share.",
            "Pass --name with up to 79 letters, digits, '.', '_' and '-'.",
        )
    groups = _choose_parameters(directory)
    mount_unit = format_mount_unit(directory.mount_point)
    lines = [*format_header(SERVICE, mount_unit), *_LAZY_UNMOUNT_ADVICE, f"[{name}]"]
    for comment, parameters in groups.items():
        lines += [f"  # {comment}"] * bool(comment)
        lines += [f"  {key} = {value}" for key, value in parameters.items()]
    warnings = find_permission_warnings(directory)
    if directory.mount.stored_by_fsync and not directory.is_read_only:
        warnings.append("With --stored-by-fsync, a closed file is durable only if the client has flushed it.")
    merged = {key: value for parameters in groups.values() for key, value in parameters.items()}
    return ShareConfiguration(
        "\n".join(lines), {"name": name, "parameters": merged}, SERVICE, mount_unit, warnings
    )


def _default_name(directory: SharedDirectory) -> str:
    mount = directory.mount
    if not mount.is_root:
        return os.path.basename(directory.path)
    return f"{mount.tree}-{mount.snapshot}" if mount.snapshot else mount.tree


def _choose_parameters(directory: SharedDirectory) -> dict[str, dict[str, str]]:
    """Return the share's parameters in groups, by the comment that explains each group."""
    has_versions = not directory.mount.snapshot
    # Only a running mount has the hidden directory. `mountpoint` would also accept a local file system below.
    check = (
        ["/usr/bin/test", "-d", f"{directory.path}/{VERSIONS_DIRECTORY}"]
        if has_versions
        else ["/usr/bin/mountpoint", "-q", directory.mount_point]
    )
    groups = {
        "": {
            "path": directory.path,
            "read only": "yes" if directory.is_read_only else "no",
            "vfs objects": "shadow_copy2 " * has_versions + "streams_xattr acl_xattr",
            "acl_xattr:ignore system acls": "no" if directory.mount.enforces_acls else "yes",
        },
        "Refuse clients while the tree is not mounted.": {
            "root preexec": shlex.join(check),
            "root preexec close": "yes",
        },
    }
    if has_versions:
        groups["Clients must not cache files, because Samba cannot see other machines' writes."] = {
            "oplocks": "no",
            "level2 oplocks": "no",
        }
        groups["Show snapshots as previous versions."] = {
            "shadow:mountpoint": directory.path,
            "shadow:snapdir": VERSIONS_DIRECTORY,
            "shadow:format": TIME_FORMAT,
            "shadow:localtime": "no",
        }
    return groups
