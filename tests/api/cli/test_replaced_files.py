"""A download that replaces a local file keeps the file's permissions."""

from __future__ import annotations

import os
import stat
from pathlib import Path

import pytest

from tests.support.command_line import run
from tests.support.embedded_store import directory, select_store, store
from tests.support.local_files import empty_working_directory, read_files, write_files

__all__ = ["directory", "empty_working_directory", "select_store", "store"]


@pytest.mark.parametrize("line", ["cp -r modes: ./out", "get modes:file ./out/file"])
@pytest.mark.parametrize(("before", "after"), [(0o600, 0o600), (0o664, 0o664), (0o6750, 0o750)])
def test_mode_is_kept(store, line: str, before: int, after: int) -> None:
    store.create_bucket("modes", exist_ok=True).put("file", b"new content")
    write_files("out", {"file": b"old"})
    os.chmod("out/file", before)
    assert run(line) == 0
    assert read_files("out") == {"file": b"new content"}
    assert stat.S_IMODE(os.stat("out/file").st_mode) == after


def test_replaced_link_passes_on_no_mode(store) -> None:
    store.create_bucket("modes", exist_ok=True).put("file", b"new content")
    write_files(".", {"out/fresh": b"", "elsewhere": b"old"})
    os.chmod("elsewhere", 0o777)
    Path("out/file").symlink_to("../elsewhere")
    assert run("cp -r modes: ./out") == 0
    assert os.lstat("out/file").st_mode == os.lstat("out/fresh").st_mode
