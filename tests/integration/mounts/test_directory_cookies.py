"""Listings that open the directory again for each page, as an NFS server does, and their inode numbers."""

from __future__ import annotations

import ctypes
import os
import struct
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import pytest

import blockstore
from blockstore.gateway.fuse.cookies_driver import FILE_NAME
from tests.support.mounts.fixtures import MountProcess

LIBC = ctypes.CDLL(None, use_errno=True)
DIRENT = struct.Struct("=QqHB")  # inode number, cookie, length of the record, type
NAMES = [f"image-with-a-long-common-prefix-{number:04}" for number in range(120)]


class Dirent(NamedTuple):
    name: str
    ino: int
    cookie: int


def read_page(directory: Path, cookie: int, n_bytes: int = 1024) -> list[Dirent]:
    """Open the directory, seek to the cookie, and read one page."""
    buffer, descriptor = ctypes.create_string_buffer(n_bytes), os.open(directory, os.O_RDONLY)
    try:
        os.lseek(descriptor, cookie, os.SEEK_SET)
        length = LIBC.getdents64(descriptor, buffer, n_bytes)
        assert length >= 0, os.strerror(ctypes.get_errno())
    finally:
        os.close(descriptor)
    entries, data = [], buffer.raw[:length]
    while data:
        ino, following, size, _ = DIRENT.unpack_from(data)
        entries.append(Dirent(data[DIRENT.size : size].split(b"\0")[0].decode(), ino, following))
        data = data[size:]
    return entries


def read_pages(directory: Path, cookie: int = 0, n_bytes: int = 1024) -> Iterator[list[Dirent]]:
    for _ in range(1000):
        if not (page := read_page(directory, cookie, n_bytes)):
            return
        yield page
        cookie = page[-1].cookie
    raise AssertionError("The listing does not end.")


def list_names(directory: Path, cookie: int = 0, n_bytes: int = 1024) -> list[str]:
    return [entry.name for page in read_pages(directory, cookie, n_bytes) for entry in page]


class Export:
    """An exported mount of a tree with the files `NAMES` in `/many`."""

    def __init__(self, directory: Path) -> None:
        self.store_path, self.state, self.root = (
            str(directory / "store"),
            directory / "state",
            directory / "m",
        )
        self.many = self.root / "many"
        for path in (self.state, self.root, directory / "files"):
            path.mkdir()
        for name in NAMES:
            (directory / "files" / name).touch()
        with blockstore.open(self.store_path) as store:
            tree = store.create_file_tree("home")
            tree.copy_in(directory / "files", "/many")
            tree.snapshot("monday")

    def start(self, *options: str) -> None:
        self.mounted = MountProcess(self.store_path, "home", self.root, "--export", str(self.state), *options)

    def restart(self, *, forget: bool) -> None:
        assert self.mounted.end() == 0
        if forget:
            (self.state / FILE_NAME).unlink()
            for path in self.state.glob(f"{FILE_NAME}-*"):
                path.unlink()
        self.start()


@pytest.fixture
def export(namespace: None, tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Export]:
    exported = Export(tmp_path)
    exported.start(*getattr(request, "param", ()))
    yield exported
    exported.mounted.end()


def test_removing_each_page_misses_no_name(export: Export) -> None:
    listed = []
    for page in read_pages(export.many):
        listed += [entry.name for entry in page]
        for entry in page:
            if entry.name in NAMES[::3] or entry == page[-1]:
                (export.many / entry.name).unlink()
    assert listed == [".", "..", *NAMES]


@pytest.mark.parametrize(("forget", "remove"), [(False, True), (True, False), (True, True)])
def test_listing_continues_after_a_restart(export: Export, forget: bool, remove: bool) -> None:
    last = read_page(export.many, 0)[-1]
    earlier, later = NAMES[: NAMES.index(last.name)], NAMES[NAMES.index(last.name) + 1 :]
    if remove:
        (export.many / last.name).unlink()
    export.restart(forget=forget)
    assert list_names(export.many, last.cookie) == (earlier + later if forget and remove else later)


@pytest.mark.parametrize("export", [(), ("--stored-by-fsync",)], indirect=True, ids=["deferred", "batched"])
def test_unstored_files_are_listed_in_order(export: Export) -> None:
    directory = export.root / "new"
    directory.mkdir()
    with ExitStack() as open_files:
        for index, name in enumerate(reversed(NAMES)):
            if index % 4:
                (directory / name).touch()
            else:
                open_files.enter_context(open(directory / name, "w"))
        assert list_names(directory) == [".", "..", *NAMES]
        first = read_page(directory, 0)
    assert [entry.name for entry in first] + list_names(directory, first[-1].cookie) == [".", "..", *NAMES]


def test_snapshots_are_listed_in_pages(export: Export) -> None:
    assert list_names(export.root / ".snapshots/monday/many") == [".", "..", *NAMES]
    assert os.listdir(export.root / ".snapshots/monday/many") == NAMES
    with blockstore.open(export.store_path) as store:
        tree = store.file_tree("home")
        for name in ("friday", "sunday"):
            tree.snapshot(name)
        assert list_names(export.root / ".snapshots", n_bytes=32) == [".", "..", "friday", "monday", "sunday"]
        friday = read_page(export.root / ".snapshots", 0)[2]
        tree.delete_snapshot("friday")
    assert list_names(export.root / ".snapshots", friday.cookie) == ["monday", "sunday"]


def check_numbers(directory: Path, root: Path) -> None:
    entries = [entry for page in read_pages(directory) for entry in page]
    assert [entry.name for entry in entries[:2]] == [".", ".."]
    for entry in entries:
        path = root if (directory, entry.name) == (root, "..") else directory / entry.name
        assert entry.ino == path.lstat().st_ino, path


@pytest.mark.parametrize("is_exported", [False, True])
def test_listed_numbers_are_those_of_stat(
    mount: Callable[..., MountProcess], tmp_path: Path, is_exported: bool
) -> None:
    store_path = str(tmp_path / "store")
    with blockstore.open(store_path) as store:
        tree = store.create_file_tree("home")
        for path in ("/a", "/a/b", "/a/b/c"):
            tree.mkdir(path)
        tree.write("/a/file", b"1")
        tree.snapshot("monday")
    (tmp_path / "state").mkdir()
    root = mount(
        store_path, "home", *(("--export", str(tmp_path / "state")) if is_exported else ())
    ).directory
    [time] = os.listdir(root / ".snapshots/.by-time")
    for path in (
        ".snapshots/monday/a/b",
        "a/.snapshots/monday/b/c",
        f"a/.snapshots/.by-time/{time}/b",
        "a/b",
    ):
        for directory in (Path(path), *Path(path).parents):
            check_numbers(root / directory, root)
    fixed = mount(store_path, "home", "--at", "monday").directory
    for path in (".", "a", "a/b"):
        check_numbers(fixed / path, fixed)
