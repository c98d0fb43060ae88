"""A file that has lost writes is not published, on plain and exported mounts (invariant 14)."""

from __future__ import annotations

import errno
import mmap
import os
import signal
import subprocess
import sys
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from blockstore.codec.messages import SET
from blockstore.gateway.fuse.mount_sync import sync_mount
from blockstore.ids import KiB, MiB
from blockstore.models.tree import WRITES, inode_key
from blockstore.models.tree_rules import TreeTransaction
from blockstore.trees.storage import commit
from blockstore_cli.main import run
from tests.support.mounts.exported import errno_of
from tests.support.mounts.fixtures import NUMBERS, MountProcess
from tests.support.mounts.takeover import exchange
from tests.support.system_calls import copy_file_range
from tests.support.waiting import LIMIT_SECONDS, wait_for

DATA = b"x" * 64 * KiB
PROGRAM = "import os, sys; os.write(1, b'x' * int(sys.argv[1])); os.write(2, b'written\\n'); input()"


class Site:
    """A new directory in a mount whose quota the test lowers."""

    def __init__(self, tree, mounted: MountProcess, log: Path) -> None:
        self.tree, self.name, self._log = tree, f"d{next(NUMBERS)}", log
        self.path = mounted.directory / self.name
        self.is_alone = tree.name.endswith("alone")
        self.name_taken_code = errno.EISDIR if self.is_alone else errno.EEXIST
        (self.path / "out.tmp/sub").mkdir(parents=True)
        (self.path / "doc").write_bytes(b"precious")

    def stored(self, name: str) -> bytes:
        return self.tree.read(f"{self.name}/{name}")

    def rename(self, source: str, target: str) -> int:
        return errno_of(os.rename, self.path / source, self.path / target)

    def sync(self, name: str, call=os.fsync) -> int:
        file = os.open(self.path / name, os.O_RDONLY)
        try:
            return errno_of(call, file)
        finally:
            os.close(file)

    def has_logged_refusal(self, name: str) -> bool:
        return f"incomplete_file_refused path='/{self.name}/{name}'" in self._log.read_text()

    def has_logged_loss(self, name: str) -> bool:
        return f"write_lost path='/{self.name}/{name}'" in self._log.read_text()

    def crash(self) -> None:
        os.kill(int((self._log.parent / "state/server.pid").read_text()), signal.SIGKILL)

    @contextmanager
    def full(self) -> Generator[None]:
        self.tree.set_quota(bytes=1)
        try:
            yield
        finally:
            self.path.joinpath("absent").exists()  # the mount reads this request after RELEASE
            self.tree.set_quota()
            wait_for(lambda: os.statvfs(self.path).f_bavail, bool)

    def write(self, name: str, flags: int = 0, start: int = 0) -> int:
        """Return a descriptor whose write of `DATA` the mount has only buffered."""
        file = os.open(self.path / name, os.O_WRONLY | os.O_CREAT | flags)
        os.pwrite(file, DATA, start)
        return file

    def lose(self, name: str, *, stored: bytes | None = b"head") -> None:
        """Lose a write after the `stored` content, or the file's creation if that is None."""
        if stored is None:
            with self.uncreatable(name) as file:
                assert errno_of(os.close, file) == self.name_taken_code
            return
        (self.path / name).write_bytes(stored)
        file = self.write(name, 0, len(stored))
        with self.full():
            assert errno_of(os.close, file) == errno.ENOSPC

    def write_unreserved(self, name: str) -> int:
        """Return a descriptor of a new file whose name another client can still take."""
        file, directory = self.write(name, os.O_TRUNC), (self.path / name).parent.stat().st_ino
        change = TreeTransaction()  # ends the directory's lease, as its expiry would
        change.take(inode_key(directory), inode_key(directory), ((WRITES, SET, 0),))
        self.tree._run(lambda tree: commit(tree._session, change, LIMIT_SECONDS))
        return file

    @contextmanager
    def uncreatable(self, name: str) -> Generator[int]:
        """Yield a descriptor to close. Its file cannot be stored, because a directory has taken the name."""
        file = self.write_unreserved(name)
        self.tree.mkdir(f"{self.name}/{name}")
        yield file
        wait_for(lambda: self.has_logged_loss(name), bool)
        wait_for((self.path / name).is_dir, bool)
        (self.path / name).rmdir()


@pytest.fixture(scope="module", params=["plain", "alone", "exported"])
def mounted_tree(request, store, store_path, mount, tmp_path_factory) -> Iterator[tuple]:
    directory = tmp_path_factory.mktemp("incomplete")
    options = {"plain": [], "alone": ["--alone"], "exported": ["--export", str(directory / "state")]}
    tree = store.create_file_tree(f"incomplete-{request.param}")
    with (directory / "log").open("ab") as log:
        yield (
            tree,
            mount(store_path, tree.name, *options[request.param], stderr=log.fileno()),
            directory / "log",
        )


@pytest.fixture
def site(mounted_tree) -> Site:
    return Site(*mounted_tree)


def test_incomplete_file_is_not_copied_by_reference(site, store_path) -> None:
    site.lose("out.tmp/part")
    arguments = "fs", "cp", str(site.path / "out.tmp"), str(site.path / "out"), "--store", store_path
    assert run(list(arguments)) == 75
    assert not (site.path / "out").exists()
    (site.path / "out.tmp/part").unlink()


def run_until_full(site: Site, script: str, n_bytes: int) -> int:
    """Run a script whose `program` exits successfully after the quota was lowered. Return its exit code."""
    prelude = f'program() {{ "$0" -c "$1" {n_bytes}; }}; '
    with subprocess.Popen(
        ["bash", "-c", prelude + script, sys.executable, PROGRAM],
        cwd=site.path, stdin=subprocess.PIPE, stderr=subprocess.PIPE,
    ) as shell:  # fmt: skip
        assert shell.stderr.readline() == b"written\n"
        with site.full():
            shell.communicate(b"\n", timeout=60)
    return shell.returncode


# --- files


def test_shell_keeps_the_good_version(site) -> None:
    code = run_until_full(site, 'program "$1" > doc.tmp && mv doc.tmp doc', 2 * MiB)
    assert site.stored("doc") == b"precious"
    assert code


def test_incomplete_file_is_not_published(site) -> None:
    site.lose("doc.tmp")
    doc, temporary = site.path / "doc", site.path / "doc.tmp"
    assert site.rename("doc.tmp", "doc") == site.rename("doc.tmp", "free") == errno.EIO
    assert errno_of(exchange, temporary, doc) == errno_of(exchange, doc, temporary) == errno.EIO
    assert errno_of(os.link, temporary, site.path / "link") == errno.EIO
    with temporary.open("rb") as source, (site.path / "copy").open("wb") as target:
        assert errno_of(copy_file_range, source.fileno(), target.fileno(), 4) == errno.EIO
    assert site.stored("doc") == b"precious"
    assert site.has_logged_refusal("doc.tmp")
    assert [site.sync("doc.tmp") for _ in range(2)] == [errno.EIO, 0]
    assert site.rename("doc.tmp", "doc") == 0


@pytest.mark.parametrize("repair", ["rewrite", "overwrite", "truncate", "remove", "replace"])
def test_repaired_file_is_published(site, repair) -> None:
    site.lose("out.tmp/a")
    path = site.path / "out.tmp/a"
    if repair == "rewrite":
        path.write_bytes(b"head")
    elif repair == "overwrite":
        with path.open("r+b", buffering=0) as file:
            file.write(b"head" + DATA[:KiB])
            file.write(DATA[KiB:])
    elif repair == "truncate":
        os.truncate(path, 4)
    elif repair == "remove":
        path.unlink()
        path.write_bytes(b"head")
    else:
        (site.path / "good").write_bytes(b"head")
        assert site.rename("good", "out.tmp/a") == 0
    assert site.rename("out.tmp", "out") == site.sync("out/a") == site.rename("out/a", "doc") == 0
    assert site.stored("doc") == b"head" + DATA * (repair == "overwrite")


@pytest.mark.parametrize("change", ["append", "overwrite start", "overwrite end", "extend"])
def test_other_changes_do_not_repair_a_file(site, change) -> None:
    site.lose("doc.tmp")
    with (site.path / "doc.tmp").open("ab" if change == "append" else "r+b", buffering=0) as file:
        if change == "append":
            file.write(DATA * 2)
        elif change == "overwrite start":
            file.write(DATA)
        else:
            file.truncate(4 + len(DATA))
            if change == "overwrite end":
                os.pwrite(file.fileno(), DATA, 5)
    assert site.rename("doc.tmp", "doc") == errno.EIO


def test_overwriting_does_not_repair_a_lost_truncation(site) -> None:
    file = os.open(site.path / "doc", os.O_WRONLY | os.O_TRUNC)
    os.pwrite(file, DATA, 16)
    with site.full():
        assert errno_of(os.close, file) == errno.ENOSPC
    with (site.path / "doc").open("r+b", buffering=0) as reopened:
        reopened.truncate(16)
        os.pwrite(reopened.fileno(), DATA, 16)
    if site.tree.name.endswith("alone"):
        assert site.rename("doc", "free") == errno.EIO
    else:  # the truncation was stored, so only the write was lost
        assert (site.rename("doc", "free"), site.stored("free")) == (0, bytes(16) + DATA)


def test_loss_that_fsync_has_reported_fails_a_later_fsync_only_for_nfs(site) -> None:
    (site.path / "doc.tmp").touch()
    file = site.write("doc.tmp")
    with site.full():
        assert errno_of(os.fsync, file) == errno_of(os.close, file) == errno.ENOSPC
    assert site.rename("doc.tmp", "doc") == errno.EIO
    assert site.sync("doc.tmp") == (errno.EIO if site.tree.name.endswith("exported") else 0)
    assert site.rename("doc.tmp", "doc") == 0


def test_file_with_refused_pages_is_not_published(site) -> None:
    file = os.open(site.path / "doc.tmp", os.O_RDWR | os.O_CREAT)
    os.ftruncate(file, 4 * MiB)
    os.fsync(file)
    with site.full():
        wait_for(lambda: os.statvfs(site.path).f_bavail, lambda n_blocks: not n_blocks)
        with mmap.mmap(file, 0) as mapping:
            mapping[: len(DATA)] = DATA
        assert errno_of(os.close, file) == errno.ENOSPC
    assert site.rename("doc.tmp", "doc") == errno.EIO


# --- directories


@pytest.mark.parametrize("flags", [os.O_TRUNC, os.O_EXCL], ids=["O_TRUNC", "O_EXCL"])
def test_new_file_whose_data_is_refused_exists_until_it_is_removed(site, flags) -> None:
    file = site.write("out.tmp/sub/a", flags)
    with site.full():
        assert errno_of(os.close, file) == errno.ENOSPC
        assert site.stored("out.tmp/sub/a") == (site.path / "out.tmp/sub/a").read_bytes() == b""
    assert site.sync("out.tmp") == 0
    assert site.rename("out.tmp/sub/a", "doc") == site.rename("out.tmp", "out") == errno.EIO
    (site.path / "out.tmp/sub/a").unlink()
    assert site.rename("out.tmp", "out") == 0


def test_new_file_is_completed_if_space_returns_before_its_last_close(site) -> None:
    file = site.write("out.tmp/a", os.O_TRUNC)
    with site.full():
        assert errno_of(os.fsync, file) == errno.ENOSPC
    os.close(file)
    assert site.rename("out.tmp", "out") == 0
    assert site.stored("out/a") == DATA


def test_refused_new_file_does_not_empty_another_clients_file(site) -> None:
    file = site.write_unreserved("a")
    site.tree.write(f"{site.name}/a", b"theirs")
    with site.full():  # Only a mount with --alone would overwrite the other file if there were space.
        assert errno_of(os.close, file) == (errno.ENOSPC if site.is_alone else errno.EEXIST)
    assert site.stored("a") == b"theirs"


@pytest.mark.parametrize("directory", ["out.tmp", ".."])
def test_missing_file_is_accepted_through_any_directory_above_it(site, directory) -> None:
    site.sync("..")  # earlier tests share the root
    (site.path / "other").mkdir()
    site.lose("out.tmp/sub/a", stored=None)
    assert site.sync("other") == 0
    assert sync_mount(site.path.parent) != errno.EIO  # as before unmounting
    assert site.rename("out.tmp", "out") == errno.EIO
    assert [site.sync(directory) for _ in range(2)] == [errno.EIO, 0]
    assert site.rename("out.tmp", "out") == 0


@pytest.mark.parametrize("n_bytes", [KiB, 2 * MiB])
def test_shell_does_not_publish_an_incomplete_directory(site, n_bytes) -> None:
    code = run_until_full(site, 'program "$1" > out.tmp/a && mv out.tmp out', n_bytes)
    assert not site.tree.exists(f"{site.name}/out")
    assert code


@pytest.mark.parametrize("kind", ["stored", "never stored", "hard link"])
def test_directory_with_an_incomplete_file_is_not_published(site, kind) -> None:
    name, out = "out.tmp/sub/a", site.path / "out.tmp"
    if kind == "hard link":
        os.link(site.path / "doc", site.path / name)
    site.lose(name, stored=None if kind == "never stored" else b"head")
    for other in ("other", "out.tmp/sibling"):
        (site.path / other).mkdir()
    assert site.rename("out.tmp", "out") == site.rename("out.tmp/sub", "sub") == errno.EIO
    other = site.path / "other"
    assert errno_of(exchange, out, other) == errno_of(exchange, other, out) == errno.EIO
    assert site.has_logged_refusal(name)
    assert site.rename("out.tmp/sibling", "sibling") == site.rename("other", "out.tmp/sub/other") == 0
    accepted = "out.tmp/sub" if kind == "never stored" else name
    assert [site.sync(accepted) for _ in range(2)] == [errno.EIO, 0]
    assert site.rename("out.tmp", "out") == 0


@pytest.mark.parametrize("repair", ["rewrite", "create and remove", "remove directory", "other client"])
def test_directory_is_published_once_its_missing_file_is_dealt_with(site, repair) -> None:
    site.lose("out.tmp/sub/a", stored=None)
    path = site.path / "out.tmp/sub/a"
    if repair == "remove directory":
        path.parent.rmdir()
    elif repair == "other client":
        site.tree.write(f"{site.name}/out.tmp/sub/a", b"again")
    else:
        path.write_bytes(b"again")
        if repair == "create and remove":
            path.unlink()
    assert site.rename("out.tmp", "out") == 0


def test_appending_does_not_repair_a_missing_file(site) -> None:
    site.lose("out.tmp/a", stored=None)
    with (site.path / "out.tmp/a").open("ab") as file:
        assert site.rename("out.tmp", "out") == errno.EIO
        file.write(b"tail")
    assert site.rename("out.tmp", "out") == site.rename("out.tmp/a", "doc") == errno.EIO
    assert [site.sync("out.tmp/a") for _ in range(2)] == [errno.EIO, 0]
    assert site.rename("out.tmp", "out") == 0
    assert site.stored("out/a") == b"tail"


def test_touching_does_not_repair_a_missing_file(site) -> None:
    site.lose("out.tmp/a", stored=None)
    (site.path / "out.tmp/a").touch()
    assert site.rename("out.tmp/a", "doc") == site.sync("out.tmp/a") == errno.EIO
    assert site.stored("doc") == b"precious"


def test_fdatasync_reports_a_missing_file_without_accepting_it(site) -> None:
    """SQLite calls it for the directory of a new journal, and ignores the result."""
    site.lose("out.tmp/a", stored=None)
    assert [site.sync("out.tmp", os.fdatasync) for _ in range(2)] == [errno.EIO, 0]
    assert site.rename("out.tmp", "out") == site.sync("out.tmp") == errno.EIO
    assert site.rename("out.tmp", "out") == 0


def test_directory_check_follows_other_clients(site) -> None:
    site.lose("out.tmp/sub/a")
    (site.path / "second").mkdir()
    site.tree.rename(f"{site.name}/out.tmp/sub", f"{site.name}/second/sub")
    assert site.rename("out.tmp", "out") == 0
    assert site.rename("second", "third") == errno.EIO
    site.tree.unlink(f"{site.name}/second/sub/a")
    assert site.rename("second", "third") == 0


def test_directory_waits_for_an_open_file_whose_close_has_failed(site) -> None:
    (site.path / "out.tmp/a").touch()
    file = site.write("out.tmp/a")
    with site.full():
        assert errno_of(os.close, os.dup(file)) == errno.ENOSPC
        assert site.rename("out.tmp", "out") == errno.EIO
        assert site.rename("out.tmp/sub", "sub") == 0
    assert site.rename("out.tmp", "out") == 0
    assert site.stored("out/a") == DATA
    os.close(file)


@pytest.mark.parametrize("mounted_tree", ["exported"], indirect=True)
def test_file_that_a_crash_has_lost_is_logged_and_accepted(site) -> None:
    file = site.write("out.tmp/sub/a", os.O_TRUNC)
    site.crash()
    assert errno_of(os.close, file) == errno.EIO
    assert site.has_logged_loss("out.tmp/sub/a")
    assert site.rename("out.tmp", "out") == site.sync("out.tmp") == errno.EIO
    assert site.rename("out.tmp", "out") == 0


def test_missing_file_that_fsync_has_reported_does_not_block_its_directory(site) -> None:
    with site.uncreatable("out.tmp/a") as file:
        assert errno_of(os.fsync, file) == errno_of(os.close, file) == site.name_taken_code
    assert site.rename("out.tmp", "out") == 0
