"""File ownership when root uses another user's store, and reporting of permission errors."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
import warnings
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

import pytest

import blockstore
from blockstore.api.opening import import_daemon
from blockstore.daemon.local_cluster import LocalCluster

APP = 4711
"""A UID that needs no passwd entry."""

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root may become somebody else")


@pytest.fixture
def home() -> Iterator[Path]:
    """A directory owned by `APP`. It is outside pytest's directories, which only root can enter."""
    path = Path(tempfile.mkdtemp(prefix="blockstore-app-"))
    os.chown(path, APP, APP)
    yield path
    shutil.rmtree(path)


def as_app(home: Path, code: str, *arguments: str | Path) -> str:
    """Run `code` as `APP` and return its stdout."""
    command = [sys.executable, "-c", code, *map(str, arguments)]
    result = subprocess.run(
        command, user=APP, group=APP, extra_groups=[], cwd=home, env=os.environ | {"HOME": str(home)},
        stdout=subprocess.PIPE, text=True, check=True,
    )  # fmt: skip
    return result.stdout


def not_of_app(home: Path) -> list[str]:
    """List paths not owned by `APP`, except temporary files, which are chowned before they are renamed."""
    paths = (path for path in home.rglob("*") if path.suffix != ".new")
    stat_results = {}
    for path in paths:
        with suppress(FileNotFoundError):  # The running store has just removed the file.
            stat_results[path] = path.lstat()
    return [
        str(path.relative_to(home))
        for path, status in stat_results.items()
        if (status.st_uid, status.st_gid) != (APP, APP)
    ]


MAKE = """
import sys, blockstore
with blockstore.open(sys.argv[1:]) as store:
    store.create_bucket("b").put("mine", b"of app")
"""

READ = """
import sys, blockstore
with blockstore.open(sys.argv[1:]) as store:
    print(*(store.bucket("b").get(name).decode() for name in ("mine", "roots")), sep=", ")
"""


@pytest.mark.parametrize("names", [["data"], ["data", "more/disk"]])
def test_files_created_by_root_belong_to_store_owner(home: Path, names: Sequence[str]) -> None:
    paths = [home / name for name in names]
    as_app(home, MAKE, paths[0])
    with blockstore.open(paths) as store:  # The second case adds a disk.
        store.bucket("b").put("roots", b"of root")
        with store.create_file_tree("t").open("/f", "wb") as file:
            file.write(bytes(100_000))
        store.bucket("b").snapshot("s")
        assert not_of_app(home) == []
        assert as_app(home, READ, *paths) == "of app, of root\n", "while root's process serves the store"
    with blockstore.open(home / "another"):
        assert not_of_app(home) == []
    assert as_app(home, READ, *paths) == "of app, of root\n"


def test_files_created_by_root_daemons_belong_to_directory_owner(home: Path) -> None:
    with LocalCluster.create(home / "lab", 2, disks_per_node=2) as cluster:
        assert cluster.credentials is not None
        with blockstore.connect(cluster.location, credentials=cluster.credentials) as store:
            store.create_bucket("b", policy="replicated(2)").put("a", b"1")
        assert (home / "lab/node-2/lanes.sock").is_socket()
        assert not_of_app(home) == []


def open_as_app(path: Path) -> str:
    """Open the store as `APP` in a forked child and return the outcome."""
    reads, writes = os.pipe()
    with warnings.catch_warnings():
        # Python warns about threads, but ours are fork-aware.
        warnings.simplefilter("ignore", DeprecationWarning)
        child = os.fork()
    if not child:
        try:
            os.setgroups([])
            os.setgid(APP)
            os.setuid(APP)
            blockstore.open(path).close()
            os.write(writes, b"opened")
        except blockstore.BlockStoreError as error:
            os.write(writes, f"{isinstance(error, PermissionError)} {error.exit_code} {error}".encode())
        finally:
            os._exit(0)
    os.close(writes)
    with open(reads) as pipe:
        outcome = pipe.read()
    os.waitpid(child, 0)
    return outcome


def test_unreadable_file_is_reported_as_permission_error(home: Path) -> None:
    """Each file and directory in turn is made accessible only to root."""
    data = home / "data"
    as_app(home, MAKE, data)
    import_daemon()  # Import once instead of in every child.
    for path in (data, *sorted(data.rglob("*"))):
        if not path.exists():
            continue  # the store has replaced it since
        mode = path.stat().st_mode & 0o777
        os.chown(path, 0, 0)
        path.chmod(0o700 if path.is_dir() else 0o600)
        output = open_as_app(data)
        if path.name in ("control-copy", "scrub", "kept", "sync-cache"):  # The store needs none of these.
            assert output == "opened", path
            continue
        os.chown(path, APP, APP)
        path.chmod(mode)
        assert output.startswith("True 77 "), path
        assert f" {path}" in output, path
        assert "Permission denied" in output, path
