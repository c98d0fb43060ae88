"""A store in an unknown format version is rejected with a message and left unchanged.

Each test writes a real store with the format version of one file type patched.
"""

from __future__ import annotations

import logging
from importlib import import_module
from pathlib import Path

import pytest

import blockstore
from blockstore.errors import UnknownFormat
from blockstore.volume.maintenance import tasks
from blockstore_cli import main
from tests.support.waiting import wait_until
from tests.support.written_blocks import read_written_blocks

STORE_FORMATS = {
    "node.json": ("blockstore.daemon.setup.node_directory", "VERSION"),
    "superblock": ("blockstore.codec.files.superblock", "VERSION"),
    "fragment header": ("blockstore.codec.files.fragment_file", "VERSION"),
    "fences": ("blockstore.codec.files.fence_file", "VERSION"),
    "control's log": ("blockstore.codec.files.raft_file", "VERSION"),
    "control's snapshot": ("blockstore.codec.files.control_record", "SNAPSHOT_VERSION"),
    "control's records": ("blockstore.codec.files.control_record", "RECORD_VERSION"),
}
VOLUME_FORMATS = {
    "journal": ("blockstore.codec.files.journal_record", "VERSION"),
    "checkpoint": ("blockstore.codec.files.run_file", "VERSION"),
    "metadata": ("blockstore.models.bucket", "META_VERSION"),
}


REWRITTEN = ("lock", "fences-")
"""Files that every start rewrites: the lock holds the PID, and the fences keep their content and format."""


def write(folder: Path) -> None:
    with blockstore.open(folder) as store:
        store.create_bucket("b").put("x", b"1" * 200_000)


def content(folder: Path) -> dict[str, dict[int, bytes]]:
    """Return the store's file contents, except empty files that were still being created at close."""
    result = {
        path.relative_to(folder).as_posix(): read_written_blocks(path)
        for path in sorted(folder.rglob("*"))
        if path.is_file() and not path.name.startswith(REWRITTEN)
    }
    return {name: blocks for name, blocks in result.items() if 0 in blocks}


def refused(folder: Path, capsys: pytest.CaptureFixture[str]) -> str:
    assert main.run(["get", "b:x", "--store", str(folder)]) == UnknownFormat.exit_code
    output = capsys.readouterr()
    assert output.out == ""
    assert "Traceback" not in output.err
    assert len(output.err.splitlines()) == 2
    assert UnknownFormat.next_step in output.err
    return output.err


@pytest.mark.parametrize("version", [99, 0], ids=["newer", "older"])
@pytest.mark.parametrize("kind", STORE_FORMATS)
def test_a_store_of_another_format_is_not_opened(
    kind: str,
    version: int,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    module, name = STORE_FORMATS[kind]
    folder = tmp_path / "s"
    with monkeypatch.context() as patch:
        patch.setattr(import_module(module), name, version)
        write(folder)
    before = content(folder)
    output = refused(folder, capsys)
    assert f"format version {version}" in output
    assert content(folder) == before


@pytest.mark.parametrize("version", [99, 0], ids=["newer", "older"])
@pytest.mark.parametrize("kind", VOLUME_FORMATS)
def test_a_volume_of_another_format_is_not_served(
    kind: str,
    version: int,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO, "blockstore.volume")
    module, name = VOLUME_FORMATS[kind]
    folder = tmp_path / "s"
    with monkeypatch.context() as patch:
        patch.setattr(import_module(module), name, version)
        if kind != "journal":  # The journal is not read if a checkpoint covers it.
            patch.setattr(tasks, "CHECKPOINT_JOURNAL_BYTES", 1)
        patch.setattr(tasks, "CHECKPOINT_POLL_SECONDS", 0.01)
        with blockstore.open(folder) as store:
            bucket = store.create_bucket("b")
            bucket.put("x", b"1" * 200_000)
            if kind == "checkpoint":
                wait_until(lambda: "keys=1" in caplog.text)
    assert f"format version {version}" in refused(folder, capsys)
    write_again = main.run(["put", __file__, "b:y", "--store", str(folder)])
    assert write_again == (0 if kind == "metadata" else UnknownFormat.exit_code)
