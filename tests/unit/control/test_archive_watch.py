"""When archives are checked, and which results clear which findings."""

from __future__ import annotations

from msgspec.structs import replace

from blockstore.codec.messages import ArchiveCheck, RecordArchiveCheck, SetArchiveAccess
from blockstore.control.health.checks.archives import OBSTACLES, archive_metrics
from blockstore.control.transactions.archive_watch import find_due, record_check, set_access
from tests.unit.control.test_archives import LOGS, ArchiveHarness

DAY = 86_400.0


class WatchHarness(ArchiveHarness):
    def __init__(self) -> None:
        super().__init__()
        self.change("begin", "commit")

    def report(self, outcome: str, **fields) -> str:
        check = replace(ArchiveCheck(LOGS.name, LOGS.backup_name, LOGS.repository, outcome), **fields)
        if change := record_check(
            self.views, RecordArchiveCheck(check, self.cluster.requests.next()), 10 * DAY
        ):
            self.cluster.apply(change)
        return self.condition(10)

    def condition(self, day: float) -> str:
        [metric] = (metric for metric in archive_metrics(self.views, day * DAY) if metric.value)
        return dict(metric.labels)["state"]


def test_findings_are_cleared_only_by_a_check_that_would_find_them() -> None:
    state = WatchHarness()
    assert tuple(map(state.report, OBSTACLES)) == OBSTACLES
    assert state.report("damaged", read_data=True) == "damaged"
    assert (state.report("missing"), state.report("unreachable")) == ("missing", "missing")
    assert set(map(state.report, ("intact", "damaged", "intact", *OBSTACLES))) == {"damaged"}
    assert state.report("intact", read_data=True, repository="/copy") == "damaged"
    assert state.report("intact", read_data=True, backup_name="earlier") == "damaged"
    assert state.report("intact", read_data=True) == "ok"
    assert [state.condition(day) for day in (1, 17, 18)] == ["overdue", "ok", "overdue"]
    assert (state.report("no-key"), state.report("denied")) == ("ok", "denied")


def test_the_leader_or_the_assigned_node_checks_daily() -> None:
    state = WatchHarness()

    def checkers(day: float) -> list[int]:
        return [node for node in (1, 2) if find_due(state.views, node, day * DAY, is_leader=node == 2)]

    state.report("no-key")
    assert (checkers(10.9), checkers(11)) == ([], [2])
    state.cluster.apply(
        set_access(state.views, SetArchiveAccess("/vault", 1, "key", (), state.cluster.requests.next()))
    )
    assert checkers(10) == [1]
