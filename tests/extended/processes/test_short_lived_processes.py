"""Short-lived processes leak no disk space. `make soak` runs thousands of them."""

from __future__ import annotations

import math
from pathlib import Path

from blockstore.ids import MiB
from tests.support.processes import openings


def test_short_lived_processes_leak_no_space(tmp_path: Path) -> None:
    result = openings.run(tmp_path / "store", 60, math.inf)
    assert result.n == 60
    assert result.more_bytes < 4 * MiB
