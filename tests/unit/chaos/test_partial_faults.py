"""The packet filters and the guards of the partial faults."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from chaos.disks import LoopDisk
from chaos.network import length_filters


def test_length_filters_match_exactly_the_longer_packets() -> None:
    rules = [[int(word, 16) for word in rule.split()[1:3]] for rule in length_filters(1_400)]
    dropped = {length for value, mask in rules for length in range(1 << 16) if length & mask == value}
    assert dropped == set(range(1_401, 1 << 16))


@pytest.mark.parametrize("fault", ["frozen", "unmounted"])
def test_bare_mount_point_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str) -> None:
    monkeypatch.setattr(subprocess, "Popen", None)  # Even a broken guard must not run a command.
    with (
        pytest.raises(OSError, match="not mounted"),
        getattr(LoopDisk(tmp_path / "image", tmp_path), fault)(),
    ):
        pass
