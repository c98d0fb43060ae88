"""POSIX ACLs for tests, encoded independently of the product.

As a program, this runs seeded operations as several users in the working directory, and prints each outcome
and what every user may then do. The arguments are the seed and the number of operations.
"""

from __future__ import annotations

import errno
import os
import struct
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from random import Random

ACCESS, DEFAULT = "system.posix_acl_access", "system.posix_acl_default"
GROUPS = {1001: [2001], 1002: [2002, 2001], 1003: [2003, 2002], 1004: [2004]}
"""The groups of each user, the primary one first."""


def acl(text: str) -> bytes:
    """Encode entries such as `u::6 u:1001:4 g::0 m::4 o::0`."""
    value = struct.pack("<I", 2)
    for kind, name, permissions in (entry.split(":") for entry in text.split()):
        tag = {"u": 1, "g": 4, "m": 16, "o": 32}[kind] << bool(name)
        value += struct.pack("<HHi", tag, int(permissions), int(name or -1))
    return value


PROJECT = acl("u::7 u:1001:7 g::0 m::7 o::0")
PROJECT_FILE = acl("u::6 u:1001:7 g::0 m::6 o::0")
"""What a file with mode 666 inherits from `PROJECT`."""


def succeeds_as(uid: int, directory: Path, script: str, gid: int | None = None) -> bool:
    return not subprocess.run(
        ["sh", "-ec", script], cwd=directory, user=uid, group=uid if gid is None else gid, extra_groups=[],
        capture_output=True, check=False,
    ).returncode  # fmt: skip


def read_permissions(path: Path) -> tuple[str, int, int, dict[str, bytes]]:
    status = path.stat()
    xattrs = {name: os.getxattr(path, name) for name in sorted(os.listxattr(path))}
    return oct(status.st_mode), status.st_uid, status.st_gid, xattrs


def read_all_permissions(root: Path) -> dict[Path, object]:
    return {path.relative_to(root): read_permissions(path) for path in (root, *root.rglob("*"))}


def run_workload(directory: Path, seed: int, n_operations: int) -> list[str]:
    command = [sys.executable, "-I", __file__, str(seed), str(n_operations)]
    return subprocess.check_output(command, cwd=directory, text=True).splitlines()


@contextmanager
def _acting_as(uid: int) -> Iterator[None]:
    groups = GROUPS.get(uid, [0])
    os.setgroups(groups)
    os.setresgid(groups[0], groups[0], 0)
    os.setresuid(uid, uid, 0)
    try:
        yield
    finally:
        os.setresuid(0, 0, 0)


def _choose_acl(rng: Random) -> bytes:
    users = [f"u:{uid}" for uid in GROUPS if rng.random() < 0.3]
    groups = [f"g:{gids[0]}" for gids in GROUPS.values() if rng.random() < 0.2]
    mask = ["m:"] * bool(users or groups or rng.random() < 0.3)
    entries = ["u:", *users, "g:", *groups, *mask, "o:"]
    return acl(" ".join(f"{entry}:{rng.choice([7, rng.randrange(8)])}" for entry in entries))


def _write(path: Path, flags: int, mode: int, value: bytes | None = None) -> None:
    with open(os.open(path, os.O_RDWR | flags, mode), "wb", buffering=0) as file:
        file.write(b"data")
        if value is not None:
            os.setxattr(file.fileno(), ACCESS, value)
        print(read_permissions(path))


def _print_state(path: Path, accesses: tuple[int, ...] = (1, 2, 4, 6)) -> None:
    with suppress(FileNotFoundError):
        print(path, read_permissions(path))
        file = os.open(path, os.O_PATH)  # Resolving the path for each check would take most of the time.
        for uid in GROUPS:
            with _acting_as(uid):
                print(path, uid, [os.access(f"/proc/self/fd/{file}", access) for access in accesses])
        os.close(file)


def _run_operation(rng: Random, paths: list[Path], name: str) -> None:
    """Run one operation, and keep `paths` up to date."""
    parent = rng.choice([Path(), *paths])
    new = (parent if parent.is_dir() else parent.parent) / name
    path = rng.choice(paths or [new])
    owner = path.stat().st_uid if paths else 0
    uid, value = rng.choice([0, owner, owner, owner, *GROUPS]), _choose_acl(rng)
    mode, sgid = rng.choice([0o777, 0o666, rng.randrange(0o1000)]), rng.choice([0, 0o2000]) * path.is_dir()
    operations = {
        "create": lambda: _write(new, os.O_CREAT | rng.choice([0, os.O_EXCL, os.O_TRUNC]), mode),
        "create with ACL": lambda: _write(new, os.O_CREAT | os.O_EXCL, mode, value),
        "write with ACL": lambda: _write(path, 0, 0, value),
        "mkdir": lambda: new.mkdir(mode | 0o700),
        "mkfifo": lambda: os.mkfifo(new, mode),
        "chmod": lambda: path.chmod(mode | sgid),
        "chgrp": lambda: os.chown(path, -1, rng.choice([2001, 2002])),
        "set": lambda: os.setxattr(path, rng.choice([ACCESS, ACCESS, DEFAULT]), value),
        "set default": lambda: os.setxattr(new.parent, DEFAULT, value),
        "remove": lambda: os.removexattr(path, rng.choice([ACCESS, DEFAULT])),
        "rename": lambda: path.rename(new),
        "unlink": path.unlink,
    }
    operation = rng.choice(list(operations))
    os.umask(rng.choice([0, 0o022, 0o077]))
    with _acting_as(uid):
        try:
            operations[operation]()
            outcome = "done"
        except OSError as error:
            outcome = errno.errorcode[error.errno]
    print(uid, operation, path, new, outcome)
    if outcome == "done":
        if operation in ("rename", "unlink"):
            paths[:] = sorted(Path().rglob("*"))
        elif new.exists():
            paths.append(new)
        _print_state(new.parent if operation == "set default" else new if new.exists() else path)


def _main(seed: int, n_operations: int) -> None:
    rng, paths = Random(seed), sorted(Path().rglob("*"))
    for path in paths:
        _print_state(path, (1, 2, 4, 6) if n_operations else (1, 4))  # The mount may be read-only.
    for step in range(n_operations):
        _run_operation(rng, paths, f"{seed}-{step}")


if __name__ == "__main__":
    _main(*map(int, sys.argv[1:]))
