"""The snapshots that a 0.6.0 client takes before a recursive `rm` expire after a week."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

import blockstore
from blockstore.errors import NoSpace
from blockstore.expiry.control_requests import fetch_expiry_state, register
from blockstore.expiry.job import visit_bucket
from tests.support.calendar_days import Days, days
from tests.support.command_line import command
from tests.support.waiting import LIMIT_SECONDS

__all__ = ["command", "days"]


class Volume:
    """The bucket or file tree `v`, in a store of its own."""

    def __init__(self, store: blockstore.Store, kind: str) -> None:
        self.store, self.handle = store, getattr(store, f"create_{kind}")("v")
        self.view = store.status().volumes[0]

    def snapshots(self) -> list[str]:
        return [getattr(snapshot, "snapshot_name", snapshot.name) for snapshot in self.handle.snapshots()]

    def take_rm_snapshot(self, number: int) -> None:
        self.handle.snapshot(f"before-rm-20260101-000000-{number:08x}")
        self.run_in_session(register)

    def run_daily_job(self) -> None:
        self.store._bridge.run(lambda store: visit_bucket(store, "v", self.view.volume))

    def is_registered(self) -> bool:
        return self.run_in_session(fetch_expiry_state) is not None

    def run_in_session(self, request):
        def run(store):
            session = store._session("v")
            session.volume = self.view.volume
            return request(session, LIMIT_SECONDS)

        return self.store._bridge.run(run)


@pytest.fixture(params=["bucket", "file_tree"])
def v(request: pytest.FixtureRequest, days: Days, tmp_path: Path) -> Iterator[Volume]:
    location = str(tmp_path / "my store")
    with blockstore.open(location) as store:
        yield Volume(store, request.param)


def fail_with(error: Exception):
    async def fail(*_):
        raise error

    return fail


def test_the_daily_job_deletes_the_snapshot_after_a_week_unless_it_is_held(v, days, command, tmp_path):
    v.handle.snapshot("before-rm-mine")
    v.take_rm_snapshot(1)
    v.take_rm_snapshot(2)
    mine, _, held = snapshots = v.snapshots()
    hold = ["v@" + held, "--store", tmp_path / "my store"]
    command("snapshot", "hold", *hold)
    days.advance(6.9)
    v.run_daily_job()
    assert v.snapshots() == snapshots
    days.advance(1)
    v.run_daily_job()
    assert v.snapshots() == [mine, held]
    command("snapshot", "release", *hold)
    days.advance(1)
    v.run_daily_job()
    assert (v.snapshots(), v.is_registered()) == ([mine], False)


@pytest.mark.parametrize("v", ["file_tree"], indirect=True)
def test_a_failed_visit_of_a_tree_is_reported(v, days, monkeypatch):
    v.take_rm_snapshot(1)
    monkeypatch.setattr("blockstore.expiry.job.prune_rm_snapshots", fail_with(NoSpace("the store")))
    days.advance(1)
    v.run_daily_job()
    assert "expiry-failed" in [fact.code for fact in v.store.status().facts]
