"""`blockstore schedule` on an embedded store whose clock runs ahead."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.support.command_line import CommandRunner, command
from tests.support.embedded_store import select_store

__all__ = ["command", "select_store"]

HOUR = 3_600.0


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """A store for each test, because the clock jumps back when a test ends."""
    return tmp_path / "store"


@pytest.fixture
def later(monkeypatch: pytest.MonkeyPatch) -> Callable[[float], None]:
    """A function that advances the wall clock, which starts at 20:30 UTC whenever the test runs."""
    real_time, ahead = time.time, [(20.5 * HOUR - time.time()) % (24 * HOUR)]
    monkeypatch.setattr(time, "time", lambda: real_time() + ahead[0])

    def pass_time(seconds: float) -> None:
        ahead[0] += seconds

    return pass_time


def names(command: CommandRunner, bucket: str) -> list[str]:
    return [
        snapshot["name"] for snapshot in command("snapshot", "list", bucket, "--json").json()["snapshots"]
    ]


def test_schedule_creates_and_expires_snapshots(
    command: CommandRunner, later: Callable[[float], None], tmp_path
) -> None:
    command("bucket", "create", "h1")
    file = tmp_path / "now"
    result = command("schedule", "set", "h1", "hourly=3", "daily=2", "--time-zone", "UTC", "--json").json()
    assert (result["keep"], result["at"]) == ("hourly=3 daily=2", "00:00")
    assert names(command, "h1") == [result["snapshot"]]
    command("snapshot", "create", "h1@mine")
    for hour in range(6):
        file.write_text(f"{hour}")
        command("put", str(file), "h1:now")
        later(HOUR)
    file.write_text("last")
    command("put", str(file), "h1:now")
    taken = [name for name in names(command, "h1") if name != "mine"]
    assert len(taken) in (4, 5), "expected three hourly snapshots and one or two daily ones"
    assert [command("cat", f"h1@{name}:now").out for name in taken[-3:]] == ["3", "4", "5"]
    assert "mine" in names(command, "h1"), "only scheduled snapshots may be deleted"

    shown = command("schedule", "show", "h1", "--dry-run").out
    assert "hour at minute 0" in shown
    assert all(name in shown for name in taken)
    prompt = command("schedule", "set", "h1", "daily=1", "--time-zone", "UTC", code=64).err
    assert "--yes" in prompt
    assert any(name in prompt for name in taken)
    assert set(taken) <= set(names(command, "h1")), "the change was not confirmed"
    command("schedule", "set", "h1", "daily=1", "--time-zone", "UTC", "--yes")
    assert len(names(command, "h1")) < len(taken) + 1
    remaining = names(command, "h1")
    n_scheduled = len(set(remaining) - {"mine"})
    assert command("schedule", "remove", "h1", "--json").json() == {"name": "h1", "left": n_scheduled}
    later(48 * HOUR)
    command("put", str(file), "h1:now")
    assert names(command, "h1") == remaining


def test_missed_snapshots_are_reported(
    command: CommandRunner, later: Callable[[float], None], tmp_path
) -> None:
    command("bucket", "create", "h2")
    command("schedule", "set", "h2", "hourly=9", "--time-zone", "UTC")
    assert "snapshot-missed" not in command("cluster", "status", "--json").out
    later(4 * HOUR)
    (tmp_path / "x").write_text("x")
    command("put", str(tmp_path / "x"), "h2:x")
    checks = command("cluster", "status", "--json").json()["facts"]
    (missed,) = [check for check in checks if check["code"] == "snapshot-missed"]
    assert re.search(r"'h2'.* \d{4}-\d\d-\d\d \d\d:00", str(missed))


def test_block_devices_and_trees_have_schedules_too(
    command: CommandRunner, later: Callable[[float], None]
) -> None:
    command("fs", "create", "s1")
    command("schedule", "set", "s1", "hourly=3")
    assert len(command("schedule", "show", "s1", "--dry-run", "--json").json()["snapshots"]) == 1
    command("block", "create", "d1", "1MiB")
    command("schedule", "set", "d1", "daily=3", "--at", "2:30", "--time-zone", "Europe/Berlin")
    (shown,) = (command("schedule", "show", "d1", "--dry-run", "--json").json(),)
    assert (shown["kind"], shown["at"], len(shown["snapshots"])) == ("block", "02:30", 1)
    assert "'nix'" in command("schedule", "show", "nix", code=66).err
    assert "name" in command("schedule", "show", "--dry-run", code=64).err


@pytest.fixture
def zone(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with monkeypatch.context() as changed:
        changed.setenv("TZ", request.param)
        changed.setattr("tzlocal.unix._cache_tz_name", None)
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize("zone", ["XYZ-5", "CET-1CEST"], indirect=True)
def test_unnamed_time_zone_causes_warning(command: CommandRunner, zone: None) -> None:
    """Schedules then use UTC, which can be hours away from the intended time."""
    command("bucket", "create", "z1", "--exist-ok")
    result = command("schedule", "set", "z1", "daily=3", "--at", "02:30")
    assert "UTC" in result.err
    assert "day at 02:30 (UTC)" in result.out
    shown = command("schedule", "show", "z1")
    assert "day at 02:30 (UTC)" in shown.out
    assert "--time-zone" in shown.err
    command("schedule", "set", "z1", "daily=3", "--time-zone", "Europe/Berlin", "--yes")
    assert command("schedule", "show", "z1").err == ""


@pytest.mark.parametrize("zone", ["Europe/Berlin", "UTC0"], indirect=True)
def test_known_time_zone_causes_no_warning(command: CommandRunner, zone: None) -> None:
    command("bucket", "create", "z2", "--exist-ok")
    result = command("schedule", "set", "z2", "daily=3", "--at", "02:30")
    assert (result.err, "day at 02:30." in result.out) == ("", True)
    assert command("schedule", "show", "z2").err == ""
