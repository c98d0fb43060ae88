"""The `mount.blockstore` helper, which `mount -t blockstore` and /etc/fstab invoke.

Its arguments are:

TREE DIRECTORY -o
store=tcp://node-1:7440,credentials=FILE[,at=SNAPSHOT][,export=STATE_DIR][,alone][,allow_other]
[,index=DIRECTORY][,stored-by-fsync][,no_name_cache][,kernel_read_ahead=SIZE][,ro]...

As mount(8) specifies, `-f` mounts nothing and `-s` ignores unknown options.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Sequence

from blockstore.gateway.fuse.mount_options import FLAGS, is_valid_option
from blockstore_cli.main import run

EXIT_MOUNT_FAILED = 32  # mount(8)
_WITH_VALUE = {"store", "credentials", "at", "export", "index", "kernel_read_ahead", "kernel-read-ahead"}
_HOST = re.compile(r"[^=]+:\d+")
_FLAGS = {
    "ro": "--read-only",
    "allow_other": "--allow-other",
    "alone": "--alone",
    "no-name-cache": "--no-name-cache",
    "no_name_cache": "--no-name-cache",
    "stored-by-fsync": "--stored-by-fsync",
    "stored_by_fsync": "--stored-by-fsync",
}


def translate_arguments(arguments: Sequence[str]) -> list[str]:
    """Translate mount(8) helper arguments into `blockstore` arguments. Return an empty list for `-f`."""
    positional, options, short_flags = list[str](), list[str](), ""
    rest = iter(arguments)
    for word in rest:
        if word == "-o":
            options += next(rest, "").split(",")
        elif word in ("-t", "-N"):
            next(rest, None)
        elif word.startswith("-"):
            short_flags += word[1:]
        else:
            positional.append(word)
    if "f" in short_flags:
        return []
    words, mount_options = ["mount", *positional, "--background"], list[str]()
    for option in filter(None, options):
        name, _, value = option.partition("=")
        if name in _WITH_VALUE:
            words += [f"--{name.replace('_', '-')}", value]
        elif option in _FLAGS:
            words.append(_FLAGS[option])
        elif words[-2] == "--store" and _HOST.fullmatch(option):  # Commas also separate hosts.
            words[-1] += f",{option}"
        elif option in FLAGS or not (is_valid_option(option) or "s" in short_flags):
            mount_options.append(option)
    return [*words, "--options", ",".join(mount_options)] if mount_options else words


def main() -> None:
    """Translate the arguments from mount(8), run the command and exit with a mount exit code."""
    sys.argv[1:] = translate_arguments(sys.argv[1:])
    sys.exit(EXIT_MOUNT_FAILED if sys.argv[1:] and run(sys.argv[1:]) else 0)
