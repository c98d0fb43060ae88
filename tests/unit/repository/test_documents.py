"""Documents point to what is there."""

from __future__ import annotations

import ast
import importlib.metadata
import re
from pathlib import Path

import pytest

from blockstore.version import RELEASE
from blockstore_cli.main import COMMANDS
from tests.support.paths import ROOT

DOCUMENTS = sorted([*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md")])
SOURCES = sorted(path for folder in ("blockstore", "cli", "chaos") for path in (ROOT / folder).rglob("*.py"))
LINK = re.compile(r"\]\(([^)#\s]+)[^)]*\)")
INSTALLING = re.compile(r"\b(?:pip3?|pipx|uv)\b[^`\n]*? (?:install|add|download|wheel)\b([^`\n]*)")
BARE_NAME = re.compile(r"(?<![\w./-])blockstore(?![\w/-]|\.\w)", re.IGNORECASE)


def show(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


@pytest.mark.parametrize("document", DOCUMENTS, ids=show)
def test_links_lead_somewhere(document: Path) -> None:
    for target in LINK.findall(document.read_text()):
        if "://" not in target:
            assert (document.parent / target).exists(), f"{show(document)} points to {target}"


@pytest.mark.parametrize("document", DOCUMENTS, ids=show)
def test_no_table_is_torn(document: Path) -> None:
    """An empty line ends a table: the rows after it would be shown as text."""
    lines = document.read_text().splitlines()
    for before, empty, row, after in zip(lines, lines[1:], lines[2:], [*lines[3:], ""], strict=False):
        if before.startswith("|") and not empty and row.startswith("|"):
            assert after.startswith("| ---"), row


def test_the_reference_names_every_command() -> None:
    text = (ROOT / "docs" / "reference" / "cli.md").read_text()
    for command in COMMANDS:
        assert f"`{command}" in text or f"blockstore {command}" in text, (
            f"docs/reference/cli.md lacks {command}"
        )


def test_nobody_is_told_to_install_a_strangers_package() -> None:
    """`blockstore` on PyPI is somebody else's project. Ours is installed from a clone or a wheel."""
    assert BARE_NAME.search(" --upgrade 'blockstore[s3]>=0.2'")
    assert not BARE_NAME.search(" ./blockstore-0.2.0-py3-none-any.whl ../blockstore obstore")
    n_told = 0
    for path in [*DOCUMENTS, *SOURCES]:
        for arguments in INSTALLING.findall(path.read_text()):
            n_told += 1
            assert not BARE_NAME.search(arguments), f"{show(path)}: install{arguments}"
    assert n_told > 3


def test_one_release_has_one_number() -> None:
    assert importlib.metadata.version("blockstore") == RELEASE
    assert f"## {RELEASE}" in (ROOT / "CHANGELOG.md").read_text()


def test_decisions_are_numbered_without_gaps() -> None:
    numbers = [int(path.name[:4]) for path in sorted((ROOT / "docs" / "decisions").glob("*.md"))]
    assert numbers == list(range(1, len(numbers) + 1))


def test_docstrings_begin_at_the_beginning() -> None:
    """Whoever reads one has not read what it goes on from."""
    for path in SOURCES:
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
                told = str(node.value.value)
                assert not re.match(r"(Of|That|So|And)\b", told), f"{path}:{node.lineno}: {told[:60]!r}"
