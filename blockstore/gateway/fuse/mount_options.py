"""Parsing of mount(8)-style `-o` options."""

from __future__ import annotations

from collections.abc import Iterable
from difflib import get_close_matches

from blockstore.errors import InvalidRequest
from blockstore.ids import MiB

KERNEL_READ_AHEAD_BYTES_MAX = 16 * MiB
"""Two windows of this size stay below the 48 requests at which the kernel considers a mount congested."""

READ_ONLY, NO_SUID, NO_DEVICES, REMOUNT = 1, 2, 4, 32
"""Flags of mount(2)."""
FLAGS = {
    "ro": READ_ONLY, "nosuid": NO_SUID, "nodev": NO_DEVICES, "noexec": 8, "sync": 16, "remount": REMOUNT,
    "dirsync": 128, "nosymfollow": 256, "noatime": 1024, "nodiratime": 2048,
}  # fmt: skip
FORCED_FLAGS = NO_SUID | NO_DEVICES
_NO_EFFECT = {
    "defaults", "rw", "exec", "async", "symfollow", "suid", "dev", "atime", "diratime", "relatime",
    "norelatime", "strictatime", "nostrictatime", "lazytime", "nolazytime", "silent", "loud", "iversion",
    "noiversion", "mand", "nomand",
}  # fmt: skip
"""Options without effect: access times are not updated, and `suid` and `dev` are never granted."""
_USERSPACE_OPTIONS = {
    "auto", "noauto", "user", "nouser", "users", "owner", "group", "nofail", "_netdev", "_rnetdev",
}  # fmt: skip
"""Options that mount(8) and systemd handle themselves, like those that start with `x-`."""
_KERNEL_OPTIONS = ("user_id=", "group_id=", "max_read=", "default_permissions")
"""Options that the kernel reports for a mount, which mount(8) repeats on `remount`."""


def is_valid_option(option: str) -> bool:
    return (
        option in FLAGS
        or option in _NO_EFFECT
        or option in _USERSPACE_OPTIONS
        or option.startswith(("x-", "X-", "comment=", *_KERNEL_OPTIONS))
    )


def parse_flags(options: Iterable[str]) -> int:
    """Convert options to flags of mount(2).

    Raises:
        InvalidRequest: An option is unknown. A misspelled `noexec` must not be ignored.
    """
    flags = FORCED_FLAGS
    for option in options:
        if not is_valid_option(option):
            suggestions = get_close_matches(option, [*FLAGS, *_NO_EFFECT, *_USERSPACE_OPTIONS], 1)
            hint = f" Did you mean {suggestions[0]!r}?" if suggestions else ""
            raise InvalidRequest(f"Unknown mount option {option!r}.{hint}")
        flags |= FLAGS.get(option, 0)
    return flags


def format_flags(flags: int) -> list[str]:
    """Convert flags of mount(2) to option names for fusermount3."""
    return [name for name, flag in FLAGS.items() if flags & flag]
