"""Read the commands in the installation guide or another page. Each block's first line names its machines."""

from __future__ import annotations

import re
from pathlib import Path

from tests.support.doc_examples import BLOCK
from tests.support.paths import ROOT

PAGE = ROOT / "docs" / "operating" / "install.md"


def blocks(heading: str, page: Path = PAGE) -> list[tuple[list[int], list[str]]]:
    """Return the machine numbers and commands of each block under the heading."""
    section = page.read_text().split(f"\n## {heading}\n")[1].partition("\n## ")[0]
    parsed = []
    for _, text in BLOCK.findall(section):
        header, *commands = text.replace("\\\n", "").splitlines()
        assert header.startswith("# On "), header
        assert not re.search(r"[;&|]", "".join(commands)), f"A line is one command: {commands}"
        parsed.append(([int(number) for number in re.findall(r"node-(\d)", header)], commands))
    return parsed
