"""Pages for newcomers can be typed as they stand there, in a clone. Only the installing is left out, and the
address is the one that `dev` really got; `make newcomer` changes nothing."""

from __future__ import annotations

import os
import re
import shutil
import sys
from pathlib import Path

import pytest

from tests.support.pages import follow, terminals
from tests.support.paths import ROOT

INSTALLING = re.compile(r"^(sudo apt|make|python3 -m venv|\. venv|pip install)\b.*$", re.MULTILINE)
EXPORT = re.compile(r"^export BLOCKSTORE=tcp.*$", re.MULTILINE)
USUAL = '"tcp://127.0.0.1:7440"'
COPIES = {  # what the last commands bring back
    "README.md": ("index.md", "docs/index.md"),
    "docs/quickstart.md": ("pages-again/health.md", "docs/operating/health.md"),
    "docs/trees.md": ("restored/index.md", "docs/index.md"),
}


def without_installing(text: str) -> str:
    return EXPORT.sub("", INSTALLING.sub("", text)).replace(USUAL, "__import__('os').environ['BLOCKSTORE']")


@pytest.mark.parametrize("document", COPIES)
def test_a_newcomer_can_type_what_is_written(document: str, tmp_path: Path) -> None:
    shutil.copytree(ROOT / "docs", tmp_path / "docs")
    shutil.copy(ROOT / "README.md", tmp_path)
    env = {name: value for name, value in os.environ.items() if not name.startswith("BLOCKSTORE")}
    env |= {"PATH": f"{Path(sys.executable).parent}:{env['PATH']}", "HOME": "/nonexistent"}
    first, second = (without_installing(text) for text in terminals(document))
    follow(first, second, folder=tmp_path, env=env)
    copy, original = COPIES[document]
    assert (tmp_path / copy).read_bytes() == (ROOT / original).read_bytes()
