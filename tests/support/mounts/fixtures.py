"""Fixtures that mount file trees in a private mount namespace, so that failures leave no mounts behind."""

from __future__ import annotations

import itertools
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import pytest

import blockstore
from tests.support.mounts.long_leases import sitecustomize
from tests.support.mounts.namespace import enter_mount_namespace
from tests.support.trees.local_tree import RealTree
from tests.support.waiting import LIMIT_SECONDS

NUMBERS = itertools.count(1)


@pytest.fixture(scope="session")
def namespace() -> None:
    if os.geteuid() or not os.path.exists("/dev/fuse"):
        pytest.skip("needs root and /dev/fuse")
    if reason := enter_mount_namespace():
        pytest.skip(f"no mount namespace: {reason}")


@pytest.fixture
def long_leases(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make locks and directory leases last an hour, so that a test that waits for their expiry hangs.

    This applies to the test's process and to the processes that it starts.
    """
    for module, name in sitecustomize.SETTINGS:
        monkeypatch.setattr(module, name, sitecustomize.LEASE_SECONDS)
    for directory in (Path(blockstore.__file__).parents[1], Path(sitecustomize.__file__).parent):
        monkeypatch.setenv("PYTHONPATH", str(directory), prepend=os.pathsep)


class MountProcess:
    """A `blockstore mount` process."""

    def __init__(
        self,
        store: str,
        tree: str,
        directory: Path,
        *options: str,
        program: str = "blockstore_cli.main",
        stderr: int | None = None,
        prefix: Sequence[str] = (),
    ) -> None:
        self.directory = directory
        command = [*prefix, sys.executable, "-m", program, "mount", tree, directory, "--store", store]
        self.process = subprocess.Popen(
            [*command, *options], stdout=subprocess.PIPE, stderr=stderr, text=True
        )
        assert self.process.stdout is not None
        line = self.process.stdout.readline()
        assert "is mounted" in line, line

    def end(self, number: int = signal.SIGTERM) -> int:
        """Signal the process and return its exit code."""
        self.process.send_signal(number)
        self.process.communicate(timeout=LIMIT_SECONDS)
        return self.process.returncode


@pytest.fixture(scope="module")
def mount(namespace: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[..., MountProcess]]:
    """A function that mounts a file tree until the module's tests end."""
    mounts: list[MountProcess] = []

    def begin(store: str, tree: str, *options: str, **settings) -> MountProcess:
        directory = tmp_path_factory.mktemp("mount") / "m"
        directory.mkdir()
        mounts.append(MountProcess(store, tree, directory, *options, **settings))
        return mounts[-1]

    yield begin
    for mounted in mounts:
        if mounted.process.returncode is None:
            try:
                mounted.end()
            except subprocess.TimeoutExpired:
                mounted.end(signal.SIGKILL)
                raise


@pytest.fixture(scope="module")
def store_path(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The location of a store with a file tree named `home`."""
    location = str(tmp_path_factory.mktemp("mounts") / "store")
    with blockstore.open(location) as store:
        store.create_file_tree("home")
    return location


@pytest.fixture(scope="module")
def home_mount(store_path: str, mount: Callable[..., MountProcess]) -> MountProcess:
    """The mounted tree. The mount process serves the store, because this process could deadlock on itself."""
    return mount(store_path, "home")


@pytest.fixture(scope="module")
def store(home_mount: MountProcess, store_path: str) -> Iterator[blockstore.Store]:
    with blockstore.open(store_path) as opened:
        yield opened


@pytest.fixture
def here(home_mount: MountProcess) -> Path:
    """A new directory in the mounted tree."""
    directory = home_mount.directory / f"d{next(NUMBERS)}"
    directory.mkdir()
    return directory


@pytest.fixture
def fs(here: Path) -> Iterator[RealTree]:
    """The new directory with the `FileTree` interface, for tests of file system semantics."""
    previous_umask = os.umask(0o022)
    yield RealTree(here)
    os.umask(previous_umask)
