"""The README's Python example works as written, in a fresh interpreter."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import blockstore
from tests.support.doc_examples import BLOCK
from tests.support.paths import ROOT


def test_first_example_stores_an_object(tmp_path: Path) -> None:
    blocks = BLOCK.findall((ROOT / "README.md").read_text())
    example = next(text for language, text in blocks if language == "python")
    subprocess.run([sys.executable, "-W", "error", "-c", example], cwd=tmp_path, check=True)
    with blockstore.open(tmp_path / "data") as store:
        assert store.bucket("photos").get("cats/1.jpg") == b"..."
