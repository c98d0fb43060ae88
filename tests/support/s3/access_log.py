"""Reading an access log."""

from __future__ import annotations

import json
from pathlib import Path


def read_log(path: Path) -> list[dict]:
    """Parse every line, after checking that a terminal would only display it."""
    lines = path.read_bytes().decode("ascii").split("\n")
    assert lines.pop() == ""
    assert all(line.isprintable() for line in lines)
    return [json.loads(line) for line in lines]
