"""File handles of a mount with `--export`, opened after the kernel or the mount has forgotten the file."""

from __future__ import annotations

import ctypes
import errno
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import blockstore
from tests.support import volume_pair
from tests.support.mounts.file_handles import get_handle, open_handle, read_by_handle, resolve_handle
from tests.support.mounts.fixtures import NUMBERS, MountProcess

MS_NOSUID, MS_NODEV, MS_REMOUNT = 2, 4, 32


class Export:
    """A new tree and its exported mount, which can be restarted."""

    def __init__(self, store: blockstore.Store, store_path: str, directory: Path) -> None:
        self.name, self.store_path = f"exported{next(NUMBERS)}", store_path
        self.tree = store.create_file_tree(self.name)
        self.path, self.state = directory / "mount", directory / "state"
        self.path.mkdir()
        self._process: MountProcess | None = None

    def start(self, *options: str) -> None:
        self._process = MountProcess(
            self.store_path, self.name, self.path, "--export", str(self.state), *options
        )

    def stop(self) -> None:
        process, self._process = self._process, None
        assert process is None or process.end() == 0

    def kill(self) -> None:
        """Kill every process of the mount, and detach what is left."""
        assert self._process is not None
        servers = [int(path.read_text()) for path in self.state.glob("server.pid")]
        self._process.process.kill()
        for pid in servers:
            os.kill(pid, signal.SIGKILL)
        self._process.end(signal.SIGKILL)
        self._process = None
        subprocess.run(["umount", "--lazy", "--no-canonicalize", self.path], check=True, timeout=30)

    def evict(self) -> None:
        """Make the kernel forget the unused inodes of this mount, as a remount does."""
        flags = MS_REMOUNT | MS_NOSUID | MS_NODEV | os.statvfs(self.path).f_flag & os.ST_RDONLY
        assert ctypes.CDLL(None).mount(None, os.fsencode(self.path), None, flags, None) == 0

    def read(self, handle: bytes) -> bytes:
        return read_by_handle(self.path, handle)

    def is_stale(self, handle: bytes) -> bool:
        try:
            os.close(open_handle(self.path, handle))
        except OSError as error:
            if error.errno != errno.ESTALE:
                raise
            return True
        return False


@pytest.fixture
def export(store: blockstore.Store, store_path: str, tmp_path: Path) -> Iterator[Export]:
    exported = Export(store, store_path, tmp_path)
    exported.tree.mkdir("/a/b", parents=True)
    for name in ("one", "two", "three"):
        exported.tree.write(f"/a/b/{name}", name.encode())
    yield exported
    exported.stop()


@pytest.mark.parametrize("options", [(), ("--alone",), ("--stored-by-fsync",)], ids=str)
def test_handles_survive_eviction_and_restart(export: Export, options: tuple[str, ...]) -> None:
    export.start(*options)
    directory = export.path / "a/b"
    (directory / "new").write_bytes(b"new")
    (directory / "link").hardlink_to(directory / "two")
    os.listdir(directory)  # entries of a listing carry the generation too
    files = {name: get_handle(directory / name) for name in ("one", "two", "three", "new")}
    directory_handle = get_handle(directory)
    (directory / "two").unlink()
    (directory / "three").rename(export.path / "moved")
    for forget in (export.evict, lambda: (export.stop(), export.start(*options))):
        forget()
        assert {name: export.read(handle).decode() for name, handle in files.items()} == {n: n for n in files}
        assert resolve_handle(export.path, directory_handle) == directory
    with os.fdopen(open_handle(export.path, files["one"], os.O_WRONLY), "wb") as file:
        file.write(b"ONE")
        file.flush()
        os.fsync(file.fileno())
    assert export.tree.read("/a/b/one") == b"ONE"


def test_handles_follow_the_changes_of_another_client(export: Export) -> None:
    export.start()
    one, two, three = (get_handle(export.path / "a/b" / name) for name in ("one", "two", "three"))
    for name, forget in (("cached", lambda: None), ("evicted", export.evict)):
        export.tree.rename("/a/b/one" if name == "cached" else "/cached", f"/{name}")
        export.tree.write("/a/b/one", b"another file")
        forget()
        assert export.read(one) == b"one"
    export.tree.unlink("/a/b/two")
    assert export.is_stale(two)
    export.stop()
    export.tree.rename("/evicted", "/a/stopped")
    export.tree.unlink("/a/b/three")
    export.tree.write("/a/b/three", b"another file")
    export.start()
    assert export.read(one) == b"one"
    assert export.is_stale(two)
    assert export.is_stale(three)


def test_a_rollback_revives_old_handles_and_ends_new_ones(export: Export) -> None:
    export.start()
    old = get_handle(export.path / "a/b/one")
    export.tree.snapshot("before")
    (export.path / "a/b/one").unlink()
    (export.path / "a/b/one").write_bytes(b"newer")
    new = get_handle(export.path / "a/b/one")
    assert export.is_stale(old)
    export.tree.rollback("before")
    export.tree.write("/after", b"created after the rollback")
    export.evict()
    assert export.read(old) == b"one"
    assert export.is_stale(new)


def test_an_unlinked_file_has_a_handle_only_while_it_is_open(export: Export) -> None:
    export.start()
    handle = get_handle(export.path / "a/b/one")
    with (export.path / "a/b/one").open("rb"):
        (export.path / "a/b/one").unlink()
        export.evict()
        assert export.read(handle) == b"one"
    export.stop()
    export.start()
    assert export.is_stale(handle)


def test_snapshot_handles_survive_a_kill(export: Export) -> None:
    export.tree.snapshot("monday")
    export.tree.write("/a/b/one", b"changed")
    export.start("-o", "ro")
    [by_time] = os.listdir(export.path / "a/.snapshots/.by-time")
    paths = [".snapshots/monday/a/b", "a/.snapshots/monday/b", f"a/.snapshots/.by-time/{by_time}/b"]
    paths += ["a/b/.snapshots", "a/b/.snapshots/.by-time"]
    directories = {export.path / path: get_handle(export.path / path) for path in paths}
    file = get_handle(export.path / ".snapshots/monday/a/b/one")
    for forget in (export.evict, lambda: (export.kill(), export.start("-o", "ro"))):
        forget()
        assert export.read(file) == b"one"
        assert [resolve_handle(export.path, handle) for handle in directories.values()] == list(directories)
        assert os.listdir(export.path / "a") == ["b"]
        assert os.listdir(export.path / "a/.snapshots") == ["monday"]
    export.tree.delete_snapshot("monday")
    export.tree.snapshot("monday")
    export.evict()
    assert export.is_stale(file)


@pytest.mark.parametrize("damage", ["deleted", "overwritten"])
def test_a_lost_ledger_gives_no_wrong_file(export: Export, damage: str) -> None:
    export.tree.snapshot("monday")
    export.start()
    live, old = get_handle(export.path / "a/b/one"), get_handle(export.path / ".snapshots/monday/a/b/one")
    export.stop()
    if damage == "deleted":
        shutil.rmtree(export.state)
    else:
        (export.state / "ledger.sqlite").write_bytes(b"not a database" * 1_000)
    export.start()
    assert export.read(live) == b"one"
    assert (export.path / ".snapshots/monday/a/b/two").read_bytes() == b"two"
    assert export.is_stale(old)
    assert get_handle(export.path / ".snapshots/monday/a/b/one") == old
    export.evict()
    assert export.read(old) == b"one"


def test_a_mounted_snapshot_has_handles(export: Export) -> None:
    export.tree.snapshot("monday")
    export.tree.unlink("/a/b/one")
    export.start("--at", "monday")
    file, directory = get_handle(export.path / "a/b/one"), get_handle(export.path / "a/b")
    export.stop()
    shutil.rmtree(export.state)
    export.start("--at", "monday")
    assert export.read(file) == b"one"
    assert resolve_handle(export.path, directory) == export.path / "a/b"


def test_handles_of_a_mirror_follow_its_publications(export: Export) -> None:
    source, export.name = export.name, f"{export.name}-mirror"
    volume_pair.run(export.store_path, volume_pair.create_mirror, source, export.name)
    volume_pair.run(export.store_path, volume_pair.copy, source, export.name)
    export.start()
    one, two = get_handle(export.path / "a/b/one"), get_handle(export.path / "a/b/two")
    export.tree.rename("/a/b/one", "/moved")
    export.tree.rename("/a/b/three", "/a/b/two")
    volume_pair.run(export.store_path, volume_pair.copy, source, export.name)
    export.evict()
    assert export.read(one) == b"one"
    assert export.is_stale(two)


def test_a_handle_survives_a_hard_link_by_another_client(export: Export) -> None:
    export.start()
    handle = get_handle(export.path / "a/b/one")
    export.tree.link("/a/b/one", "/link")
    export.tree.unlink("/a/b/one")
    export.evict()
    assert export.read(handle) == b"one"


def test_handles_are_stale_in_a_recreated_tree(export: Export, store: blockstore.Store) -> None:
    export.tree.snapshot("monday")
    export.start()
    handle, number = get_handle(export.path / "a/b/one"), (export.path / "a/b/one").stat().st_ino
    export.stop()
    export.tree.clone("monday", f"{export.name}-copy").flatten()
    store.delete_file_tree(export.name)
    copy = store.file_tree(f"{export.name}-copy")
    copy.snapshot("copied")
    copy.clone("copied", export.name)
    export.start()
    assert export.is_stale(handle)
    assert (export.path / "a/b/one").stat().st_ino == number


def test_a_plain_mount_does_not_import_sqlite() -> None:
    program = "import sys, blockstore_cli.trees.mount; sys.exit('sqlite3' in sys.modules)"
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)
