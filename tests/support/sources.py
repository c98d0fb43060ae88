"""The product's source files and their syntax trees, for checks of the whole repository."""

from __future__ import annotations

import ast
from functools import cache
from pathlib import Path

from tests.support.paths import ROOT

LIBRARY = sorted((ROOT / "blockstore").rglob("*.py"))
COMMAND = sorted((ROOT / "cli" / "blockstore_cli").rglob("*.py"))

_CHECKED_NODES = (ast.Import, ast.ImportFrom, ast.FunctionDef, ast.Call, ast.Expr)


@cache
def parse(path: Path) -> ast.Module:
    return ast.parse(path.read_text(), str(path))


@cache
def checked_nodes(path: Path) -> list[ast.AST]:
    """Return the imports, functions, calls and expression statements of a file, at any depth."""
    return [node for node in ast.walk(parse(path)) if isinstance(node, _CHECKED_NODES)]


def show(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


def assert_no_offenders(offenders: list[str], advice: str = "") -> None:
    """Fail with the complete list, which pytest would shorten in a comparison."""
    if offenders:
        raise AssertionError("\n".join([advice, *offenders]))
