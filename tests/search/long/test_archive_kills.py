"""The client and its embedded store are killed after every step of archiving, recalling and forgetting."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path

import pytest

import blockstore
from blockstore.backup import key_slots
from blockstore.backup.locations import parse_repository_location
from blockstore.backup.repository import create
from tests.support.backup.archives import KINDS, SECRET, interrupt_every_step
from tests.support.backup.s3_server import needs_server, s3
from tests.support.paths import ROOT

__all__ = ["s3"]


@pytest.mark.timeout(600)
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("target", ["directory", pytest.param("s3", marks=needs_server)])
def test_data_is_complete_somewhere_after_every_kill(
    kind: str, target: str, tmp_path: Path, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(key_slots, "_COST", 2)
    place = str(tmp_path / "repository")
    if target == "s3":
        request.getfixturevalue("s3")
        place = f"s3://backups/killed-archive-{kind}"
    create(parse_repository_location(place), SECRET)

    def attempt(command: str, n_steps: int) -> bool:
        arguments = ["-m", "tests.support.backup.archives", tmp_path / "store", command, place, str(n_steps)]
        code = subprocess.run([sys.executable, *arguments], cwd=ROOT, check=False).returncode
        assert code in (0, -signal.SIGKILL)
        return code != 0

    counts = interrupt_every_step(lambda: blockstore.open(tmp_path / "store"), kind, place, attempt)
    assert min(counts.values()) >= 7, counts
