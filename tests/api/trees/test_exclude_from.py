"""`--exclude-from` in `cp -r` (buckets) and `fs cp` (file trees)."""

from __future__ import annotations

import codecs
import io
import itertools
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from blockstore.errors import InvalidRequest
from tests.support.command_line import CommandRunner, command
from tests.support.embedded_store import directory, select_store, store

__all__ = ["command", "directory", "select_store", "store"]

PATTERNS = "*.tmp\n\n#notes\n  \n/café/\n"
NUMBERS = itertools.count()

Download = Callable[..., set[str]]


def write_files(root: str, *names: str) -> None:
    for name in names:
        Path(root, name).parent.mkdir(parents=True, exist_ok=True)
        Path(root, name).write_text(name)


@pytest.fixture(params=["bucket", "fs"])
def download(
    request, command: CommandRunner, store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Download:
    """Copy a volume over `target` with --delete, and return the files that are there afterward."""
    monkeypatch.chdir(tmp_path)
    name = f"volume-{next(NUMBERS)}"
    copy, volume = (("cp", "-r"), f"{name}:") if request.param == "bucket" else (("fs", "cp"), f"{name}:/")
    write_files("source", "a.txt", "b.tmp", "c.tmp", "#notes")
    write_files("target", "old.txt", "old.tmp", "café/old")
    command(request.param, "create", name)
    command(*copy, "source", volume)

    def run(*options: str, code: int = 0) -> set[str]:
        command(*copy, "--delete", "--yes", *options, volume, "target", code=code)
        return {str(path.relative_to("target")) for path in Path("target").rglob("*") if path.is_file()}

    return run


UNTOUCHED = {"old.txt", "old.tmp", "café/old"}
FILTERED = {"a.txt", "#notes", "old.tmp", "café/old"}


@pytest.mark.parametrize(
    "content",
    [
        pytest.param(PATTERNS.encode(), id="utf-8"),
        pytest.param(PATTERNS.rstrip().encode("utf-8-sig"), id="bom-no-final-newline"),
        pytest.param(PATTERNS.replace("\n", "\r\n").encode("utf-16"), id="utf-16-crlf"),
        pytest.param(codecs.BOM_UTF16_BE + PATTERNS.replace("\n", "\r").encode("utf-16-be"), id="be-cr"),
        pytest.param("\ufeff*.tmp\n\ufeff/café/\x1a".encode(), id="concatenated"),
        pytest.param("*.tmp \n\t/café/\n".encode(), id="padded"),
        pytest.param("*.tmp\n/cafe\u0301/\n".encode(), id="decomposed"),
        pytest.param('"*.tmp"\n./café\n'.encode(), id="quoted-and-relative"),
        pytest.param("'*.tmp'  # scratch\n\u201c/café/\u201d\n".encode(), id="commented-and-curly"),
        pytest.param("+ a.txt\n- *.tmp\n- /café/\n- a.*\n".encode(), id="rsync-prefixes"),
    ],
)
def test_excluded_files_are_neither_copied_nor_deleted(download: Download, content: bytes) -> None:
    Path("patterns").write_bytes(content)
    assert download("--exclude-from", "patterns") == FILTERED


def test_files_keep_their_position_among_the_rules(download: Download) -> None:
    Path("first").write_text("*.tmp")
    Path("second").write_text("/café/")
    options = ("--include", "b.tmp", "--exclude-from", "first", "--include", "c.tmp")
    assert download(*options, "--exclude-from", "second") == FILTERED | {"b.tmp"}


def test_patterns_from_standard_input(download: Download, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(PATTERNS.encode())))
    for other in ("--files-from", "--exclude-from"):
        assert download("--exclude-from", "-", other, "-", code=InvalidRequest.exit_code) == UNTOUCHED
    assert download("--exclude-from", "-") == FILTERED


def test_unusable_file_is_refused_before_any_change(download: Download) -> None:
    Path("latin-1").write_bytes(PATTERNS.encode("latin-1"))
    Path("no-bom").write_bytes("*.tmp\n".encode("utf-16-le"))
    Path("clearing").write_text("*.tmp\n!\n")
    Path("too-long").write_text("x" * 2_000)
    Path("windows").write_text("café\\old\r\n")
    Path("escape").write_text("café\\*\r\n")
    for path in ("missing", "source", "", "latin-1", "no-bom", "clearing", "too-long", "windows", "escape"):
        assert download("--exclude-from", path, code=InvalidRequest.exit_code) == UNTOUCHED


def test_standard_input_cannot_be_both_patterns_and_data(command: CommandRunner, store) -> None:
    tree = store.create_file_tree("piped")
    for path in ("-", "/dev/stdin"):
        command("fs", "cp", "--exclude-from", path, "-", "piped:/file", code=InvalidRequest.exit_code)
    assert tree.listdir("/") == []


def test_uploading_several_sources(command: CommandRunner, store, tmp_path: Path) -> None:
    bucket = store.create_bucket("uploads")
    write_files(str(tmp_path), "one/a.txt", "one/b.tmp", "two/c.txt")
    (tmp_path / "patterns").write_text("*.tmp")
    arguments = ("--exclude-from", tmp_path / "patterns", tmp_path / "one", tmp_path / "two", "uploads:")
    command("cp", *arguments, code=InvalidRequest.exit_code)
    command("cp", "-r", *arguments)
    assert [info.name for info in bucket.list()] == ["one/a.txt", "two/c.txt"]
