"""A real smbd that serves mounted trees with the configuration that `blockstore share smb` prints."""

from __future__ import annotations

import itertools
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

import blockstore
from blockstore.gateway.fuse.mounting import is_tree_mounted, unmount
from tests.support.mounts.fixtures import MountProcess, namespace  # noqa: F401
from tests.system.smb.samba import PROGRAMS, USER, Samba

NUMBERS = itertools.count(1)


class SharedTree:
    """A new tree whose root belongs to `USER`. The tree and its share have the same name."""

    def __init__(self, samba: Samba, store: blockstore.Store, folder: Path) -> None:
        self.name = f"tree{next(NUMBERS)}"
        self.tree = store.create_file_tree(self.name)
        self.directory = folder / self.name
        self.mounts: list[MountProcess] = []
        self._samba, self._location = samba, str(folder / "store")
        self.mount(self.directory)
        shutil.chown(self.directory, USER)
        self.share(self.directory)

    def mount(self, directory: Path, *options: str) -> None:
        directory.mkdir(exist_ok=True)
        self.mounts.append(MountProcess(self._location, self.name, directory, "--allow-other", *options))

    def share(self, directory: Path, *options: str) -> None:
        command = [sys.executable, "-m", "blockstore_cli.main", "share", "smb", directory, *options]
        self._samba.add_share(subprocess.check_output(command, text=True))

    def close(self) -> None:
        for mounted in self.mounts:
            if mounted.process.returncode is None:
                mounted.end(signal.SIGKILL)
            if is_tree_mounted(mounted.directory):
                unmount(mounted.directory, lazily=True)


@pytest.fixture(scope="session")
def folder(namespace: None) -> Iterator[Path]:  # noqa: F811
    """A directory that, unlike pytest's, other users can enter."""
    if missing := [program for program in PROGRAMS if not shutil.which(program)]:
        pytest.skip(f"needs {', '.join(missing)}")
    with tempfile.TemporaryDirectory(prefix="smb-") as name:
        Path(name).chmod(0o755)
        yield Path(name)


@pytest.fixture(scope="session")
def samba(folder: Path) -> Iterator[Samba]:
    server = Samba(folder / "samba")
    yield server
    server.stop()


@pytest.fixture(scope="session")
def store(folder: Path) -> Iterator[blockstore.Store]:
    """The store. A mount that no test kills serves it, because this process could deadlock on itself."""
    location = str(folder / "store")
    with blockstore.open(location) as opened:
        opened.create_file_tree("idle")
    (folder / "idle").mkdir()
    server = MountProcess(location, "idle", folder / "idle")
    with blockstore.open(location) as opened:
        yield opened
    server.end()


@pytest.fixture
def shared(samba: Samba, store: blockstore.Store, folder: Path) -> Iterator[SharedTree]:
    tree = SharedTree(samba, store, folder)
    yield tree
    tree.close()
