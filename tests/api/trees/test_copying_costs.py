"""Copying a directory takes few requests, however many files it has."""

from __future__ import annotations

import builtins
from collections import Counter
from pathlib import Path

import pytest

from blockstore.client.owner_session import OwnerSession

N_FILES = 900


@pytest.fixture
def asked(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Request counts by type, for requests sent to the tree's owner."""
    counted: Counter[str] = Counter()
    call = OwnerSession.call

    async def count(session, op, payload, deadline):
        counted[type(op).__name__] += 1
        return await call(session, op, payload, deadline)

    monkeypatch.setattr(OwnerSession, "call", count)
    return counted


def test_repeated_upload_and_download_take_few_requests(
    tree, tmp_path: Path, asked: Counter[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    source_dir, download_dir = tmp_path / "there", tmp_path / "back"
    source_dir.mkdir()
    for number in range(N_FILES):
        (source_dir / f"{number:04}").write_bytes(b"%d" % number)
    tree.copy_in(source_dir, "/in")
    asked.clear()
    with monkeypatch.context() as patch:
        patch.setattr(builtins, "open", None)  # Unchanged files must not be read.
        assert tree.copy_in(source_dir, "/in").names == N_FILES
    assert asked.total() <= 8, asked
    asked.clear()
    tree.copy_out("/in", download_dir)
    assert asked.total() <= 8 + 3 * N_FILES / 200, asked
    assert [(download_dir / f"{number:04}").read_bytes() for number in (0, 899)] == [b"0", b"899"]


def test_directories_share_their_requests(tree, tmp_path: Path, asked: Counter[str]) -> None:
    for number in range(40):
        folder = tmp_path / "there" / f"{number}"
        folder.mkdir(parents=True)
        (folder / "f").write_bytes(b"1")
    tree.copy_in(tmp_path / "there", "/in")
    asked.clear()
    tree.copy_in(tmp_path / "there", "/in")
    assert asked.total() <= 12, asked
    assert asked["ChangeKeys"] <= 1
    asked.clear()
    tree.copy_out("/in", tmp_path / "back")
    assert asked.total() <= 12, asked
