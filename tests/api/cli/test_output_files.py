"""What each command that writes one local file does with its target."""

from __future__ import annotations

import errno
import os
import stat
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import fsspec
import pytest

import blockstore
from blockstore.errors import Corrupt
from blockstore.sync import output_file
from blockstore_cli import main
from blockstore_cli.output import ProgressLine
from tests.support.command_line import CommandRunner, command, mentions
from tests.support.embedded_store import directory, select_store, store
from tests.support.patches import patch_outside_stores

__all__ = ["command", "directory", "select_store", "store"]

CONTENT = b"1" * 4096 + bytes(1 << 17) + b"2" * 4096 + bytes(1 << 17)
OLD = b"o" * (1 << 19)
LINES = [
    "block read vm",
    "backup restore --yes REPOSITORY vm:",
    "get b:x",
    "cp b:x",
    "fs cp --replace t:/x",
    "fsspec",
]
COMMANDS = LINES[:-1]

Download = Callable[[Path], object]


class ProgressCallback(fsspec.Callback):
    def call(self, *_, **__) -> None:
        if self.value:
            ProgressLine("", 0, 0).advance(0, 0)


@pytest.fixture(scope="module")
def backup(store: blockstore.Store, directory: Path, tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    """Fill the store, and return the repository with its key option."""
    store.create_bucket("b").put("x", CONTENT)
    store.create_file_tree("t").write("/x", CONTENT)
    store.file_tree("t").set_attributes("/x", mode=0o640)
    store.create_block_device("vm", len(CONTENT)).write(0, CONTENT)
    folder = tmp_path_factory.mktemp("backup")
    (folder / "key").write_text("0123456789abcdef" * 4)
    (folder / "key").chmod(0o600)
    arguments = [str(folder / "repository"), "--key-file", str(folder / "key")]
    assert main.run(["backup", "init", *arguments]) == 0
    assert main.run(["backup", "run", *arguments, "--store", str(directory)]) == 0
    return arguments


def split(line: str, backup: list[str]) -> list[str]:
    return [part for word in line.split() for part in (backup if word == "REPOSITORY" else [word])]


@pytest.fixture(params=LINES)
def download(request: pytest.FixtureRequest, backup, command: CommandRunner, directory: Path) -> Download:
    """A function that writes `CONTENT` to a path, and raises KeyboardInterrupt if it is interrupted."""
    if request.param == "fsspec":
        fs = fsspec.filesystem("blockstore", store=str(directory), skip_instance_cache=True)
        fs.blocksize = 4096
        return lambda path: fs.get_file("b/x", str(path), callback=ProgressCallback())
    words = split(request.param, backup)

    def run(path: Path) -> None:
        output = command.run(*words, path)
        if output.code == 130:
            raise KeyboardInterrupt
        assert output.code == 0, output.err

    return run


@pytest.fixture
def old(tmp_path: Path) -> Path:
    path = tmp_path / "old"
    path.write_bytes(OLD)
    path.chmod(0o640)
    return path


def test_an_interruption_leaves_the_old_state(download, old, tmp_path, monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    monkeypatch.setattr(ProgressLine, "advance", interrupt)
    for path in (old, tmp_path / "new"):
        with pytest.raises(KeyboardInterrupt):
            download(path)
    assert (os.listdir(tmp_path), old.read_bytes()) == (["old"], OLD)


def test_links_are_followed_and_the_mode_is_kept(download, old, tmp_path):
    (tmp_path / "links").mkdir()
    for name in ("old", "missing"):
        link = tmp_path / "links" / name
        link.symlink_to(f"../{name}")
        download(link)
        assert (link.is_symlink(), (tmp_path / name).read_bytes()) == (True, CONTENT)
    assert stat.S_IMODE(old.stat().st_mode) == 0o640
    assert sorted(os.listdir(tmp_path)) == ["links", "missing", "old"]


def test_all_hard_links_get_the_content(download, old, tmp_path):
    os.link(old, tmp_path / "twin")
    download(old)
    assert (tmp_path / "twin").read_bytes() == CONTENT


def test_a_pipe_gets_all_bytes(download, tmp_path):
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    with ThreadPoolExecutor(1) as pool, open(os.open(pipe, os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
        with pipe.open("wb"):  # Until this closes, the reader sees no end of file.
            os.set_blocking(reader.fileno(), True)
            received = pool.submit(reader.read)
            download(pipe)
        assert received.result() == CONTENT
    assert pipe.is_fifo()


def test_a_descriptor_is_written_in_place(download, old):
    with old.open("r+b") as file:
        download(Path(f"/dev/fd/{file.fileno()}"))
        assert file.read() == CONTENT


@pytest.mark.parametrize("name", ["/dev/stdout", "/dev/fd/1", "the same file"])
@pytest.mark.parametrize(
    "line", [*COMMANDS, "backup restore REPOSITORY b:x", "backup restore REPOSITORY t:/x"]
)
def test_standard_output_by_any_name_gets_only_the_data(line, name, backup, old, monkeypatch):
    original = os.dup(1)
    with old.open("a") as file, monkeypatch.context() as patch:  # As after `>> old`.
        patch.setattr(sys, "stdout", file)
        os.dup2(file.fileno(), 1)
        try:
            code = main.run([*split(line, backup), name if name.startswith("/") else str(old), "--json"])
        finally:
            os.dup2(original, 1)
            os.close(original)
    assert (code, old.read_bytes() == OLD + CONTENT) == (0, True)


@pytest.mark.parametrize("options", [[], ["--json"]])
@pytest.mark.parametrize("failure", [OSError(errno.ENOSPC, "full"), Corrupt("x", "y"), KeyboardInterrupt()])
@pytest.mark.parametrize("line", COMMANDS)
def test_a_failure_in_place_is_reported_as_partial(line, failure, options, backup, command, old, monkeypatch):
    def fail(*_):
        raise type(failure)(*failure.args)

    monkeypatch.setattr(ProgressLine, "advance", fail)
    staged = command.run(*split(line, backup), old, *options)
    os.link(old, old.with_name("twin"))
    in_place = command.run(*split(line, backup), old, *options)
    assert staged.code == in_place.code != 0
    assert "partly written" not in staged.err
    assert mentions(in_place.err, str(old), "partly written")


@pytest.fixture
def read_only_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse_new(path, flags, *arguments, open_file=os.open, **options):
        if flags & os.O_EXCL and os.path.dirname(path) == str(tmp_path):  # No mode would stop root.
            raise OSError(errno.EACCES, os.strerror(errno.EACCES), path)
        return open_file(path, flags, *arguments, **options)

    patch_outside_stores(monkeypatch, os, "open", refuse_new)


@pytest.mark.usefixtures("read_only_directory")
@pytest.mark.parametrize("line", COMMANDS)
def test_exit_code_for_a_new_file_that_is_not_permitted(line, backup, command, tmp_path):
    command(*split(line, backup), tmp_path / "new", code=64 if line.startswith(("get", "cp")) else 77)


@pytest.mark.usefixtures("read_only_directory")
def test_a_directory_that_allows_no_new_file_is_written_in_place(download, old):
    inode = old.stat().st_ino
    download(old)
    assert (old.stat().st_ino, old.read_bytes()) == (inode, CONTENT)


@pytest.mark.usefixtures("backup")
def test_get_follows_no_link_whose_name_comes_from_the_object(command, old, tmp_path):
    (tmp_path / "x").symlink_to(old)
    command("get", "b:x", tmp_path)
    assert (old.read_bytes(), (tmp_path / "x").read_bytes()) == (OLD, CONTENT)


# --- The rules that all commands share


def write(path: Path, **options: bool) -> None:
    with output_file.open_output(path, **options) as file:
        file.write(CONTENT)


def test_a_new_file_gets_the_default_mode(tmp_path):
    write(tmp_path / "new")
    (tmp_path / "plain").touch()
    assert (tmp_path / "new").stat().st_mode == (tmp_path / "plain").stat().st_mode


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")
@pytest.mark.parametrize("may_chown", [True, False])
def test_the_owner_is_kept(old, tmp_path, monkeypatch, may_chown):
    def refuse(*_):
        raise PermissionError

    os.chown(old, 4711, 4712)
    if not may_chown:
        patch_outside_stores(monkeypatch, os, "fchown", refuse)
    before = old.stat()
    write(old)
    after = old.stat()
    assert (after.st_uid, after.st_gid, after.st_mode) == (4711, 4712, before.st_mode)
    assert (after.st_ino != before.st_ino, os.listdir(tmp_path)) == (may_chown, ["old"])
    assert old.read_bytes() == CONTENT


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")
def test_a_write_protected_file_gives_no_access_to_another_group(old, monkeypatch):
    os.chown(old, -1, 4712)
    old.chmod(0o444)
    patch_outside_stores(monkeypatch, os, "access", lambda *_, **__: False)
    patch_outside_stores(monkeypatch, os, "fchown", lambda *_: None)
    write(old, force=True)
    assert (stat.S_IMODE(old.stat().st_mode), old.read_bytes()) == (0o404, CONTENT)


def test_a_target_that_cannot_be_opened_is_not_reported_as_partial(old, monkeypatch):
    def refuse(*_):
        raise OSError(errno.ETXTBSY, os.strerror(errno.ETXTBSY))

    os.link(old, old.with_name("twin"))
    with monkeypatch.context() as patch:
        patch_outside_stores(patch, os, "open", refuse)
        with pytest.raises(OSError, match="busy") as caught:
            write(old)
    assert (hasattr(caught.value, "__notes__"), old.read_bytes()) == (False, OLD)


@pytest.mark.parametrize("force", [False, True])
def test_only_force_bypasses_write_protection(old, monkeypatch, force):
    patch_outside_stores(monkeypatch, os, "access", lambda *_, **__: False)
    with output_file.stage_output(old, force=force) as staged:
        assert (staged.path != str(old)) == force


def test_a_mount_point_gets_a_copy(old, tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EBUSY, os.strerror(errno.EBUSY))

    patch_outside_stores(monkeypatch, os, "rename", refuse)
    write(old)
    assert (os.listdir(tmp_path), old.read_bytes()) == (["old"], CONTENT)


def test_an_error_names_the_target(tmp_path):
    with pytest.raises(FileNotFoundError) as caught:
        write(tmp_path / "missing" / "file")
    assert caught.value.filename == str(tmp_path / "missing" / "file")


def test_new_content_is_durable_before_it_replaces_the_old(old, monkeypatch):
    synced = []
    monkeypatch.setattr(
        output_file, "sync_file", lambda fd: synced.append((os.pread(fd, 1 << 20, 0), old.read_bytes()))
    )
    write(old)
    assert synced == [(CONTENT, OLD)]
