"""Unmodified applications and POSIX behavior on a mount."""

from __future__ import annotations

import errno
import fcntl
import mmap
import os
import random
import shutil
import sqlite3
import subprocess
import sys
from pathlib import Path

import pytest

from tests.api.trees.test_copying import describe_directory, fill
from tests.support.paths import ROOT


def run(*command: object, at: Path | None = None, **environment: str) -> str:
    result = subprocess.run(
        [str(word) for word in command], cwd=at, env={**os.environ, **environment}, capture_output=True,
        text=True, check=False, timeout=120,
    )  # fmt: skip
    assert result.returncode == 0, result.stderr[-2_000:]
    return result.stdout


def test_git(here: Path) -> None:
    work = here / "work"
    run("git", "init", "-q", work)
    shutil.copytree(
        ROOT / "blockstore" / "models", work / "models", ignore=shutil.ignore_patterns("__pycache__")
    )
    author = {
        "GIT_AUTHOR_NAME": "a",
        "GIT_AUTHOR_EMAIL": "a@b",
        "GIT_COMMITTER_NAME": "a",
        "GIT_COMMITTER_EMAIL": "a@b",
    }
    run("git", "add", ".", at=work)
    run("git", "commit", "-qm", "1", at=work, **author)
    (work / "models" / "tree.py").write_text("changed\n")
    assert run("git", "status", "--short", at=work) == " M models/tree.py\n"
    run("git", "stash", "-q", at=work, **author)
    run("git", "checkout", "-qb", "other", at=work)
    run("git", "gc", "-q", at=work)
    run("git", "fsck", "--strict", at=work)
    run("git", "clone", "-q", work, here / "clone")
    assert run("git", "log", "--oneline", at=here / "clone").count("\n") == 1


def test_tar_round_trip(here: Path, tmp_path: Path) -> None:
    fill(tmp_path / "source", random.Random(1), 120)
    run("tar", "cf", here / "all.tar", "--xattrs", "-C", tmp_path / "source", ".")
    (here / "out").mkdir()
    run("tar", "xf", here / "all.tar", "--xattrs", "--xattrs-include=*", "-C", here / "out")
    run("tar", "cf", tmp_path / "again.tar", "--xattrs", "-C", here / "out", ".")
    (tmp_path / "back").mkdir()
    run("tar", "xf", tmp_path / "again.tar", "--xattrs", "--xattrs-include=*", "-C", tmp_path / "back")
    assert describe_directory(tmp_path / "back") == describe_directory(tmp_path / "source")
    run("rm", "-r", here / "out")


def test_gcc_builds_runnable_binary(here: Path) -> None:
    if shutil.which("gcc") is None:
        pytest.skip("no compiler here")
    (here / "a.c").write_text('#include <stdio.h>\nint main(void) { puts("built"); return 0; }\n')
    run("gcc", "-o", here / "a", here / "a.c")
    assert run(here / "a") == "built\n"


@pytest.mark.parametrize("mode", ["delete", "wal"])
def test_sqlite(here: Path, mode: str) -> None:
    database = sqlite3.connect(here / "db")
    assert database.execute(f"pragma journal_mode={mode}").fetchone() == (mode,)
    database.execute("create table t (n integer primary key, text text)")
    for _ in range(20):
        with database:
            database.executemany("insert into t (text) values (?)", [("x" * 500,) for _ in range(50)])
    with database:
        database.execute("delete from t where n % 2")
    database.execute("vacuum")
    assert database.execute("pragma integrity_check").fetchall() == [("ok",)]
    assert database.execute("select count(*) from t").fetchone() == (500,)
    database.close()


def test_execution_requires_execute_bit(here: Path, tmp_path: Path) -> None:
    """Root bypasses every other permission check, as on a local file system."""
    for folder in (tmp_path, here):
        script = folder / "script"
        script.write_text("#!/bin/sh\nexit 3\n")
        script.chmod(0o600)
        assert [os.access(script, mode) for mode in (os.F_OK, os.R_OK, os.W_OK, os.X_OK)] == [1, 1, 1, 0]
        with pytest.raises(PermissionError):
            subprocess.run([script], check=False)
        script.chmod(0o710)
        assert os.access(script, os.X_OK)
        assert subprocess.run([script], check=False).returncode == 3
        (folder / "closed").mkdir(mode=0o000)
        (folder / "closed" / "f").write_text("1")
        assert os.access(folder / "closed", os.R_OK | os.W_OK | os.X_OK)


def test_security_labels_are_unsupported(here: Path) -> None:
    (here / "f").write_text("1")
    for name, code in (
        ("system.posix_acl_access", errno.ENODATA),
        ("security.selinux", errno.ENOTSUP),
        ("security.capability", errno.ENODATA),
        ("user.none", errno.ENODATA),
    ):
        with pytest.raises(OSError, match=os.strerror(code)):
            os.getxattr(here / "f", name)
    os.setxattr(here / "f", "user.some", b"1")
    assert (os.getxattr(here / "f", "user.some"), os.listxattr(here / "f")) == (b"1", ["user.some"])


def test_working_directory_can_be_removed(here: Path) -> None:
    for command in ("rmdir ../in", "mv -T ../other ../in"):
        (here / "in").mkdir()
        (here / "other").mkdir(exist_ok=True)
        assert run("sh", "-c", f"{command}; ls; stat -c %h .", at=here / "in") == "0\n"


def test_fallocate_beyond_free_space_fails(here: Path) -> None:
    with (here / "f").open("wb") as file:
        with pytest.raises(OSError, match="No space"):
            os.posix_fallocate(file.fileno(), 0, 1 << 49)
        os.posix_fallocate(file.fileno(), 0, 1 << 20)
    assert (here / "f").stat().st_size == 1 << 20


PRINT_LOCK_HOLDER = """
import fcntl, struct, sys
asked = struct.pack("hhqqi4x", fcntl.F_WRLCK, 0, 0, 0, 0)
with open(sys.argv[1], "r+b") as file:
    print(struct.unpack("hhqqi4x", fcntl.fcntl(file, fcntl.F_GETLK, asked))[4])
"""


def test_getlk_reports_holder_pid(here: Path) -> None:
    with (here / "f").open("wb") as file:
        fcntl.lockf(file, fcntl.LOCK_EX)
        assert int(run(sys.executable, "-c", PRINT_LOCK_HOLDER, here / "f")) == os.getpid()


def test_file_opened_for_append_can_be_mapped(here: Path) -> None:
    if tuple(map(int, os.uname().release.split(".")[:2])) < (6, 6):
        pytest.skip("this Linux refuses it")
    with (here / "f").open("a+b", 0) as file:
        file.write(b"123")
        with mmap.mmap(file.fileno(), 0) as mapped:
            mapped[0] = ord("0")
        file.write(b"4")
    assert (here / "f").read_bytes() == b"0234"


def test_non_utf8_xattr_names_are_rejected(here: Path) -> None:
    (here / "f").touch()
    with pytest.raises(OSError, match="not supported"):
        os.setxattr(here / "f", b"user.\xff", b"1")
    with pytest.raises(OSError, match="No data"):
        os.getxattr(here / "f", b"user.\xff")
