"""The records of peers and mirrors, and the health checks and metrics that derive from them."""

from __future__ import annotations

import math

import msgspec
import pytest

from blockstore.codec.messages import ChangeMirror, ChangePeer, MirrorReport, RecordMirrorReport
from blockstore.control.health.checks.mirrors import check_mirrors, mirror_metrics
from blockstore.control.health.findings import Finding
from blockstore.control.recovery import recover
from blockstore.control.transactions import commands, mirror_records
from blockstore.errors import AlreadyExists, InvalidRequest, NotFound, TransactionConflict
from blockstore.ids import NodeId, VolumeId
from tests.unit.control import test_recovery as recovery
from tests.unit.control.test_expiry_records import LOGS, ExpiryHarness

SECRET = b"the peer's private key"


class MirrorHarness:
    """A control plane state with the buckets `logs` and `other`."""

    def __init__(self) -> None:
        self.cluster = ExpiryHarness().cluster
        self.views, self.request, self.apply = (
            self.cluster.views,
            self.cluster.requests.next,
            self.cluster.apply,
        )

    def peer(self, address: str = "tcp://b1", name: str = "berlin", node: int = 0, rate: int = 0):
        message = ChangePeer(name, address, self.request(), SECRET, rate, NodeId(node))
        return mirror_records.change_peer(self.views, message)

    def mirror(self, peer: str = "berlin", remote: str = "logs", every: float = 10.0, volume: int = LOGS):
        message = ChangeMirror(VolumeId(volume), peer, self.request(), remote, every)
        return mirror_records.change_mirror(self.views, message, 1_000.0)

    def report(self, **fields):
        message = RecordMirrorReport(LOGS, MirrorReport(1_000.0, **fields), self.request())
        return mirror_records.record_report(self.views, message)

    def delete_volume(self):
        return commands.delete_volume(self.views, name="logs", request=self.request())


@pytest.fixture
def control() -> MirrorHarness:
    harness = MirrorHarness()
    harness.apply(harness.peer())
    return harness


def test_listings_and_logs_omit_the_credential(control: MirrorHarness) -> None:
    control.apply(control.mirror())
    listing = mirror_records.list_mirrors(control.views, VolumeId(0), 0.0)
    access = mirror_records.find_access(control.views, "berlin")
    assert (len(listing.peers), len(listing.mirrors), access.credential) == (1, 1, SECRET)
    assert SECRET not in msgspec.msgpack.encode(listing)
    assert "private" not in repr(
        (access, control.views.peers(), ChangePeer("a", "b", control.request(), SECRET))
    )


def test_invalid_settings_are_refused(control: MirrorHarness) -> None:
    for settings in ({"name": "a/b"}, {"address": "/srv"}, {"rate": -1}):
        with pytest.raises(InvalidRequest):
            control.peer(**settings)
    for settings in ({"every": 0.0}, {"every": math.nan}, {"remote": ""}):
        with pytest.raises(InvalidRequest):
            control.mirror(**settings)
    for fields in ({"equal_at": math.nan}, {"pending_bytes": -1}, {"role": "x" * 99}):
        with pytest.raises(InvalidRequest):
            control.report(**fields)
    for build in (
        lambda: control.peer(node=99),
        lambda: control.mirror("paris"),
        lambda: control.peer("", "x"),
    ):
        with pytest.raises(NotFound):
            build()


def test_a_volume_has_one_mirror_whose_interval_can_change(control: MirrorHarness) -> None:
    control.apply(control.mirror())
    control.apply(control.report(copied_bytes=7))
    assert control.mirror() is None
    control.apply(control.mirror(every=60.0))
    assert (control.views.mirror(LOGS).interval_seconds, control.views.mirror(LOGS).report.copied_bytes) == (
        60,
        7,
    )
    with pytest.raises(AlreadyExists):
        control.mirror(remote="other")


def test_no_mirror_outlives_its_peer(control: MirrorHarness) -> None:
    removal = control.peer("")
    control.apply(control.mirror())
    with pytest.raises(TransactionConflict):
        control.apply(removal)
    with pytest.raises(InvalidRequest, match="'logs'"):
        control.peer("")
    control.apply(control.mirror(""))
    addition = control.mirror()
    control.apply(control.peer(""))
    with pytest.raises(TransactionConflict):
        control.apply(addition)


def test_no_mirror_outlives_its_volume(control: MirrorHarness) -> None:
    deletion = control.delete_volume()
    control.apply(control.mirror())
    late_report = control.report()
    control.apply(deletion)
    with pytest.raises(TransactionConflict):
        control.apply(late_report)
    assert (control.views.mirrors(), control.report()) == ((), None)


@pytest.mark.parametrize(
    ("fields", "now", "codes"),
    [
        ({}, 1_320, []),
        ({}, 1_321, ["late"]),
        ({"equal_at": 5_000.0}, 5_320, []),
        ({"equal_at": 5_000.0}, 5_321, ["late"]),
        ({"equal_at": 9e8}, 5_000, ["late"]),
        ({"error": "full"}, 1_000, ["failed"]),
        ({"role": "primary", "peer_role": "mirror", "is_one_way": True}, 1_000, ["one-way"]),
        ({"role": "primary", "peer_role": "primary"}, 1_000, ["two-primaries"]),
        ({"diverged": ("diverged-1",)}, 1_000, ["diverged"]),
    ],
)
def test_health_checks_and_metrics(control: MirrorHarness, fields: dict, now: float, codes: list) -> None:
    control.apply(control.mirror())
    control.apply(control.report(**fields))
    facts = [(fact.code, fact.subject) for fact in map(Finding.to_fact, check_mirrors(control.views, now))]
    assert facts == [(f"mirror-{code}", "logs") for code in codes]
    counted = [m.labels for m in mirror_metrics(control.views, now) if m.name == "mirror_volumes" and m.value]
    assert counted == [(("state", (codes or ["ok"])[0]),)]


def test_recovery_keeps_the_mirrors_of_existing_volumes_without_reports(control: MirrorHarness) -> None:
    control.apply(control.mirror())
    control.apply(control.mirror(volume=2))
    control.apply(control.report(equal_at=5.0))
    surveyed = recovery.nodes(recovery.copy_of(control.cluster))
    surveyed[1] = recovery.with_disk(surveyed[1], highest=((VolumeId(2), recovery.LAST_EPOCH),))
    views = recovery.recovered_views(recover(surveyed, recovery.NODES))
    assert [(record.volume, record.report) for record in views.mirrors()] == [(LOGS, None)]
    assert views.peer("berlin").credential == SECRET
