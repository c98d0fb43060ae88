"""In the hour that occurs twice when clocks are set back, `--at` never picks one reading silently."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
import trio

from blockstore.errors import InvalidRequest, NotFound
from blockstore_cli.backup import rebuild, restore
from blockstore_cli.trees import mount
from tests.support.command_line import run
from tests.unit.cli.test_timestamps import FIRST, SECOND, berlin

__all__ = ["berlin"]

TWICE = "2026-10-25 02:45"


def newest(times: list[float], until: float) -> float:
    return max(time for time in times if time <= until)


def mounted_time(times: list[float], monkeypatch: pytest.MonkeyPatch) -> float:
    async def at(moment: Any) -> Any:
        if isinstance(moment, str):
            raise NotFound("snapshot")
        return SimpleNamespace(_record=SimpleNamespace(created=newest(times, moment.timestamp())))

    return trio.run(mount._open_snapshot, SimpleNamespace(at=at), TWICE)._record.created


def restored_time(times: list[float], monkeypatch: pytest.MonkeyPatch) -> float:
    def choose(versions: Any, volume: str, until: float, cluster: str) -> Any:
        return SimpleNamespace(version=SimpleNamespace(taken=newest(times, until)))

    monkeypatch.setattr(restore, "select_version", choose)
    repository = SimpleNamespace(versions=lambda volume, damaged: [])
    return restore.choose_version(repository, "docs", TWICE, "").version.taken


@pytest.mark.parametrize("chosen_time", [mounted_time, restored_time])
def test_offset_is_required_only_if_the_readings_differ(chosen_time, monkeypatch: pytest.MonkeyPatch) -> None:
    assert chosen_time([FIRST, SECOND + 7_200], monkeypatch) == FIRST
    with pytest.raises(InvalidRequest):
        chosen_time([FIRST, SECOND], monkeypatch)


def test_rebuild_requires_the_offset(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rebuild, "unlock_repository", lambda *_: None)
    assert run("backup rebuild repository --at 2026-10-25T02:45") == 64
