"""Expiry records in the control plane: confirmation, races, cluster time, the schedule and health."""

from __future__ import annotations

import math

import pytest
from trio.testing import MockClock

from blockstore.codec.files.control_record import Transaction
from blockstore.codec.messages import ChangeExpiry, ExpiryRun, FetchAuditTrail, FetchExpiry, RecordExpiryRun
from blockstore.control.health.checks.expiry import check_expiry, expiry_metrics, overdue_seconds
from blockstore.control.health.findings import Finding
from blockstore.control.health.observation import ClusterObservation, MachineInfo
from blockstore.control.state.views import expiry_key
from blockstore.control.transactions import commands, expiry_records
from blockstore.errors import InvalidRequest, NotFound, TransactionConflict
from blockstore.ids import NodeId, VolumeId
from blockstore.schedules.cluster_time import find_cluster_time
from blockstore.schedules.expiry_passes import DAY_SECONDS as DAY
from blockstore.schedules.expiry_passes import RETRY_SECONDS
from tests.unit.control import test_recovery as recovery
from tests.unit.control.sim_cluster import refused, sim_cluster

LOGS = VolumeId(1)


class ExpiryHarness:
    """A control plane state with the bucket `logs`. Times are in days."""

    def __init__(self) -> None:
        self.cluster = recovery.cluster("logs", "other")
        self.views = self.cluster.views

    @property
    def revision(self) -> int:
        return self.views.modified(expiry_key(LOGS))

    def build(
        self, action: str, now: float = 10.5, digest: bytes = b"a", revision: int = 0
    ) -> Transaction | None:
        message = ChangeExpiry(LOGS, action, self.cluster.requests.next(), digest, revision)
        return expiry_records.change_record(self.views, message, now * DAY)

    def change(self, action: str, now: float = 10.5, digest: bytes = b"a", revision: int = 0) -> None:
        if transaction := self.build(action, now, digest, revision):
            self.cluster.apply(transaction)

    def record(self, now: float, revision: int = 0, **fields) -> None:
        message = RecordExpiryRun(
            LOGS, ExpiryRun(now * DAY, **fields), self.cluster.requests.next(), revision
        )
        if transaction := expiry_records.record_run(self.views, message):
            self.cluster.apply(transaction)

    def is_due(self, now: float) -> bool:
        return overdue_seconds(self.views.expiry(LOGS), now * DAY) >= 0

    def codes(self, now: float) -> list[str]:
        return [
            fact.code
            for fact in map(Finding.to_fact, check_expiry(self.views, now * DAY))
            if fact.subject == "logs"
        ]


@pytest.fixture
def control() -> ExpiryHarness:
    return ExpiryHarness()


@pytest.mark.parametrize(
    ("machines", "clocks", "expected"),
    [
        ("-", [7], 7),
        ("--", [7, 99], 7),
        ("--", [None, 99], None),
        ("---", [7, 8, 99], 8),
        ("---", [0, 7, 8], 7),
        ("---", [None, 7, 99], 7),
        ("---", [None, None, 99], None),
        ("---", [math.nan, math.inf, 7], None),
        ("----", [7, 8, 99, 99], 8),
        ("aaa", [0, 7, 8], 7),
        ("aaabc", [99, 99, 99, 7, 8], 8),
        ("aaabc", [99, 99, 99, None, None], None),
    ],
)
def test_a_minority_of_clocks_cannot_advance_cluster_time(machines: str, clocks: list, expected) -> None:
    names = {NodeId(node): name.strip("-") for node, name in enumerate(machines, 1)}
    readings = {NodeId(node): clock for node, clock in enumerate(clocks, 1) if clock is not None}
    assert find_cluster_time(names, readings) == expected


def test_the_leaders_own_clock_does_not_set_the_estimate(control: ExpiryHarness) -> None:
    nodes = [node.node for node in control.views.nodes()]
    machines = {node: MachineInfo("", 0.0 if node == 1 else -900 * DAY) for node in nodes}
    observed = ClusterObservation(
        frozenset(nodes), {}, float, NodeId(1), frozenset(nodes), 910 * DAY, machines=machines
    )
    assert observed.cluster_time(control.views) == 10 * DAY


def test_one_pass_is_due_per_utc_day(control: ExpiryHarness) -> None:
    control.change("confirm", 10.5)
    assert (control.is_due(10.99), control.is_due(11)) == (False, True)
    control.change("confirm", 11.1, b"changed rules")
    assert control.is_due(11.1), "a change of the rules must not postpone a pass"
    control.record(11.2)
    assert (control.is_due(11.99), control.is_due(12)) == (False, True)


def test_failed_pass_is_reported_and_retried(control: ExpiryHarness) -> None:
    control.change("confirm")
    control.record(11.25, error="x" * 100_000)
    assert control.codes(11.3) == ["expiry-failed"]
    assert len(control.views.expiry(LOGS).last_run.error) == expiry_records.ERROR_CHARS_MAX
    assert not control.is_due(11.25 + (RETRY_SECONDS - 1) / DAY)
    assert control.is_due(11.25 + (RETRY_SECONDS + 1) / DAY)
    control.record(11.4)
    assert control.codes(11.5) == []


def test_a_pass_dated_in_the_future_does_not_suspend_expiry(control: ExpiryHarness) -> None:
    control.change("confirm", 5_000)
    assert control.is_due(11)
    control.record(5_000)
    assert control.is_due(11)
    control.record(11)
    assert not control.is_due(11.5)


def test_a_pass_is_late_after_a_missed_day(control: ExpiryHarness) -> None:
    control.change("confirm", 10.5)
    assert (control.codes(11.99), control.codes(12)) == ([], ["expiry-late"])
    control.change("forget", 12)
    assert control.codes(20) == []


@pytest.mark.parametrize("is_suspended", [True, False])
def test_unconfirmed_rules_are_reported_until_confirmed(control: ExpiryHarness, is_suspended: bool) -> None:
    control.change("confirm")
    if is_suspended:
        control.change("suspend")
        assert control.views.expiry(LOGS).digest == b""
    else:
        control.record(11, outcome="unconfirmed")
    control.change("register", 11)
    assert control.codes(30) == ["expiry-unconfirmed"]
    control.change("confirm", 30.5)
    assert control.codes(30.5) == []
    assert (control.is_due(30.9), control.is_due(31)) == (False, True)


@pytest.mark.parametrize("action", ["register", "confirm"])
def test_a_job_does_not_overwrite_a_concurrent_change_of_rules(control: ExpiryHarness, action: str) -> None:
    control.change("register")
    seen = control.revision
    removal = control.build("remove", revision=seen)
    control.change(action)
    with pytest.raises(TransactionConflict):
        control.cluster.apply(removal)
    control.change("remove", revision=seen)
    control.record(11, seen, outcome="unconfirmed")
    assert control.views.expiry(LOGS).last_run is None
    control.change("remove", revision=control.revision)
    assert control.views.expiry(LOGS) is None


def test_no_record_outlives_its_bucket(control: ExpiryHarness) -> None:
    cluster = control.cluster
    deletion = commands.delete_volume(control.views, name="logs", request=cluster.requests.next())
    late = control.build("confirm")
    control.change("confirm")
    cluster.apply(deletion)
    assert control.views.expiries() == ()
    with pytest.raises(TransactionConflict):
        cluster.apply(late)
    with pytest.raises(NotFound):
        control.change("confirm")


def test_a_tree_has_a_record_only_without_rules() -> None:
    cluster = recovery.cluster()
    cluster.create("files", "replicated(3)", kind="tree")

    def change(action: str) -> None:
        message = ChangeExpiry(VolumeId(1), action, cluster.requests.next(), b"a", 0)
        cluster.apply(expiry_records.change_record(cluster.views, message, DAY))

    for refused_action in ("confirm", "suspend"):
        with pytest.raises(NotFound):
            change(refused_action)
    change("register")
    assert len(cluster.views.expiries()) == 1
    cluster.apply(commands.delete_volume(cluster.views, name="files", request=cluster.requests.next()))
    assert cluster.views.expiries() == ()


def test_invalid_input_is_refused(control: ExpiryHarness) -> None:
    for action, digest in (("confirm", b""), ("confirm", b"x" * 65), ("future", b"a")):
        with pytest.raises(InvalidRequest):
            control.change(action, digest=digest)
    for now, fields in ((math.nan, {}), (1e30, {}), (1, {"n_bytes": -1}), (1, {"outcome": "future"})):
        with pytest.raises(InvalidRequest):
            control.record(now, **fields)


def test_metrics_count_buckets_and_deleted_objects(control: ExpiryHarness) -> None:
    control.change("confirm")
    control.record(11, n_objects=3, n_bytes=30)
    assert [metric.value for metric in expiry_metrics(control.views, 13.5 * DAY)] == [
        0,
        0,
        0,
        1,
        1.5 * DAY,
        3,
        30,
    ]


async def test_a_partitioned_node_does_not_vouch_for_suspended_rules(autojump_clock: MockClock) -> None:
    async with sim_cluster(3) as sim:
        volume = (await sim.create_volume(1, "v")).volume
        leader = sim.leader
        isolated = leader % 3 + 1
        confirmation = ChangeExpiry(volume, "confirm", sim.request(), b"a")
        await sim.ask(isolated, confirmation)
        sim.cut(isolated)
        await sim.ask(leader, ChangeExpiry(volume, "suspend", sim.request()))
        assert (await refused(sim, isolated, FetchExpiry(volume))).retry
        await sim.ask(leader, confirmation)  # A late retry must not confirm the rules again.
        assert [state.digest for state in (await sim.ask(leader, FetchExpiry(volume))).states] == [b""]
        assert len((await sim.ask(leader, FetchAuditTrail(code="expiry-confirmed"))).events) == 1
