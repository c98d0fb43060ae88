"""The audit trail of control plane changes, and the rotation of credentials and node keys."""

from __future__ import annotations

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from blockstore.codec.files.control_record import AuditRecord, Transaction, encode_record
from blockstore.codec.messages import (
    ChangePolicy,
    CreateAccessKey,
    CreateCredential,
    DeleteVolume,
    FetchAuditTrail,
    RegisterNodeKey,
    RevokeCredential,
    RotateCredential,
    SetBackupSchedule,
    SetDeleteLogging,
    SetSchedule,
)
from blockstore.control.admission import admit, listed_fingerprints
from blockstore.control.state import audit_trail
from blockstore.control.state.views import node_key
from blockstore.control.transactions import credential_rotation, credentials, node_keys
from blockstore.errors import InvalidRequest, NotFound, PermissionDenied, PreconditionFailed
from blockstore.ids import NodeId
from blockstore.runtime.interfaces import Peer
from tests.unit.control.cluster_state import ControlStateHarness, fingerprint
from tests.unit.control.sim_cluster import ADMIN, refused, sim_cluster

OLD, NEW, NEWER = fingerprint(901), fingerprint(902), fingerprint(903)
ONE = NodeId(1)


@pytest.fixture
def cluster() -> ControlStateHarness:
    harness = ControlStateHarness(1)
    request = harness.requests.next()
    harness.apply(
        credentials.create_credential(
            harness.views, name="app", role="edit", fingerprint=OLD, request=request
        )
    )
    return harness


def append(cluster: ControlStateHarness, code: str, *subjects: str) -> None:
    events = [AuditRecord(1.0, ONE, code, "ann", subject=subject) for subject in subjects]
    empty = Transaction(cluster.requests.next(), (), ())
    cluster.apply(audit_trail.with_events(cluster.views, empty, events))


def rotate(cluster: ControlStateHarness, old: str, new: str, overlap: float, caller: Peer = ADMIN) -> None:
    message = RotateCredential("app", old, new, overlap, cluster.requests.next())
    cluster.apply(credential_rotation.rotate_credential(cluster.views, message, caller, 100.0))


def admitted(cluster: ControlStateHarness) -> set[str]:
    """Return the certificates of `app` that may connect, which must be those whose connections stay open."""
    accepted = set()
    for candidate in (OLD, NEW, NEWER):
        try:
            assert admit(cluster.views, candidate, "client", "app").role == "edit"
        except PermissionDenied:
            continue
        accepted.add(candidate)
    assert accepted == listed_fingerprints(cluster.views) & {OLD, NEW, NEWER}
    return accepted


async def test_each_change_leaves_one_event_that_survives_restarts(autojump_clock: MockClock) -> None:
    async with sim_cluster(3) as sim:
        await sim.create_volume(1, "v")
        n_joins = len((await sim.ask(1, FetchAuditTrail(code="node-joined"))).events)
        steps = [
            ("policy-changed", ChangePolicy("v", "replicated(2)", sim.request())),
            ("schedule", SetSchedule("v", "daily=3", "UTC", 0, sim.request())),
            (
                "schedule",
                SetBackupSchedule("s3://x\ny", "daily=3", "UTC", 0, NodeId(0), "k", (), sim.request()),
            ),
            ("delete-logging", SetDeleteLogging("v", True, sim.request())),
            ("volume-deleted", DeleteVolume("v", sim.request(), access_key="made\nup")),
            ("credential-created", CreateAccessKey("key", "read", (), NEWER, sim.request())),
            ("credential-created", CreateCredential("app", "read", OLD, sim.request())),
            ("credential-rotated", RotateCredential("app", OLD, NEW, 5.0, sim.request())),
            ("credential-revoked", RevokeCredential("app", sim.request())),
        ]
        for _, message in steps:
            for number in (1, 2, 3):  # A client retries like this when a response is lost.
                await sim.ask(number, message)
        assert isinstance(await refused(sim, 1, DeleteVolume("v", sim.request())), NotFound)
        for number in (1, 2, 3):
            sim.kill(number)
        await trio.sleep(1)
        for number in (1, 2, 3):
            await sim.start(number)
        await sim.until(lambda: all(control.has_started for control in sim.running))
        events = (await sim.ask(2, FetchAuditTrail())).events[n_joins:]
        # Without TLS, events name no credential.
        assert [(event.code, event.credential) for event in events] == [(code, "") for code, _ in steps]
        assert all(event.text.isprintable() and not event.access_key for event in events)
        assert not sim.running[0].views.delete_logging()


def test_frequent_events_do_not_displace_rare_ones(cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit_trail, "EVENTS_MAX", dict.fromkeys(audit_trail.EVENTS_MAX, 3))
    append(cluster, "snapshot-deleted", "precious")
    for number in range(20):
        for code in ("snapshot-expired", "restored", "object-deleted"):
            append(cluster, code, str(number))
    trail = audit_trail.find_page(cluster.views, FetchAuditTrail())
    assert [event.subject for event in trail.events] == ["precious", *["17"] * 3, *["18"] * 3, *["19"] * 3]
    assert "restored" in dict(trail.dropped_before)
    assert "snapshot-deleted" not in dict(trail.dropped_before)


def test_pages_return_every_event_once(cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit_trail, "PAGE_BYTES_MAX", 1)
    append(cluster, "object-deleted", "a", "b")
    append(cluster, "snapshot-deleted", "c")
    pages, after = [], 0
    while (page := audit_trail.find_page(cluster.views, FetchAuditTrail(after))).events:
        pages.append([event.subject for event in page.events])
        after = page.next
    assert pages == [["a", "b"], ["c"]]


async def test_a_new_leader_ends_the_overlap(autojump_clock: MockClock) -> None:
    async with sim_cluster(3) as sim:
        await sim.ask(1, CreateCredential("app", "read", OLD, sim.request()))
        await sim.ask(1, RotateCredential("app", OLD, NEW, 20.0, sim.request()))
        survivor, closed = sim.other_than(sim.leader), set()
        survivor.on_credentials_changed = closed.update
        sim.kill(sim.leader)
        await trio.sleep(19)
        assert survivor.peer_of_certificate(OLD, "client", "app").role == "read"
        await trio.sleep(2)
        assert closed == {OLD}
        assert survivor.peer_of_certificate(NEW, "client", "app").role == "read"
        with pytest.raises(PermissionDenied):
            survivor.peer_of_certificate(OLD, "client", "app")


def test_revoking_ends_the_old_and_the_new_certificate(cluster) -> None:
    rotate(cluster, OLD, NEW, 10)
    assert admitted(cluster) == {OLD, NEW}
    retry = RotateCredential("app", OLD, NEW, 10, cluster.requests.next())
    assert credential_rotation.rotate_credential(cluster.views, retry, ADMIN, 100.0) is None
    cluster.apply(credentials.revoke_credential(cluster.views, name="app", request=cluster.requests.next()))
    assert admitted(cluster) == set()
    with pytest.raises(NotFound):
        rotate(cluster, NEW, NEWER, 10)


@pytest.mark.parametrize(("overlap", "valid"), [(0, {NEWER}), (5, {OLD, NEW, NEWER})])
def test_a_second_rotation_limits_the_first_overlap(cluster, overlap: float, valid: set[str]) -> None:
    rotate(cluster, OLD, NEW, 1_000)
    rotate(cluster, NEW, NEWER, overlap)
    assert admitted(cluster) == valid
    cluster.apply(credential_rotation.end_overlaps(cluster.views, 105.0, cluster.requests.next()))
    assert admitted(cluster) == {NEWER}


def test_invalid_rotations_change_nothing(cluster) -> None:
    for overlap in (-1.0, float("nan"), float("inf")):
        with pytest.raises(InvalidRequest):
            rotate(cluster, OLD, NEW, overlap)
    with pytest.raises(InvalidRequest):
        rotate(cluster, OLD, f"s3:{NEW}", 1)
    with pytest.raises(PreconditionFailed):
        rotate(cluster, NEWER, NEW, 1)
    assert admitted(cluster) == {OLD}


def test_only_the_node_withdraws_its_next_key(cluster) -> None:
    views, old = cluster.views, cluster.views.node(ONE)

    def register(fingerprint: str, bus_key: bytes) -> Transaction | None:
        message = RegisterNodeKey(ONE, old.fingerprint, b"", bus_key * 40, cluster.requests.next())
        return node_keys.register_next_key(views, message, fingerprint)

    cluster.apply(register(NEW, b"n"))
    assert register(NEW, b"n") is None
    with pytest.raises(PreconditionFailed):
        register(NEWER, b"m")
    start = Transaction(cluster.requests.next(), (), ((node_key(ONE), encode_record(old)),))
    cluster.apply(node_keys.with_next_key(views, start, ONE, old.fingerprint, 1.0))
    assert (views.node(ONE), views.next_key(ONE)) == (old, None)
    cluster.apply(register(NEWER, b"m"))
    assert views.next_key(ONE).fingerprint == NEWER


def test_a_node_has_both_keys_until_it_starts_with_the_next(cluster) -> None:
    views, bus_key = cluster.views, b"n" * 40
    old = views.node(ONE)
    message = RegisterNodeKey(ONE, old.fingerprint, b"", bus_key, cluster.requests.next())
    with pytest.raises(PreconditionFailed):
        node_keys.register_next_key(views, replace(message, expected=NEWER), NEW)
    assert node_keys.node_of_bus_key(views, bus_key) is None
    cluster.apply(node_keys.register_next_key(views, message, NEW))
    assert {admit(views, either, "node", "1").name for either in (old.fingerprint, NEW)} == {"1"}
    assert node_keys.node_of_bus_key(views, bus_key) == ONE
    assert node_keys.next_bus_key(views, ONE) == bus_key
    start = Transaction(cluster.requests.next(), (), ((node_key(ONE), encode_record(old)),))
    cluster.apply(node_keys.with_next_key(views, start, ONE, NEW, 1.0))
    assert listed_fingerprints(views) & {old.fingerprint, NEW} == {NEW}
    assert views.next_key(ONE) is None


def set_level(cluster: ControlStateHarness, level: int) -> None:
    node = encode_record(replace(cluster.views.node(ONE), level=level))
    cluster.apply(Transaction(cluster.requests.next(), (), ((node_key(ONE), node),)))


@pytest.mark.parametrize("first_level", [8, 9])
def test_deleted_snapshots_displace_no_security_event(cluster, first_level: int) -> None:
    set_level(cluster, first_level)
    append(cluster, "credential-created", "contractor")
    append(cluster, "volume-deleted", "payroll")
    set_level(cluster, 9)
    for _ in range(51):
        append(cluster, "snapshot-deleted", *["nightly"] * 100)
    for code, subject in (("credential-created", "contractor"), ("volume-deleted", "payroll")):
        trail = audit_trail.find_page(cluster.views, FetchAuditTrail(code=code))
        assert ([event.subject for event in trail.events], trail.dropped_before) == ([subject], ())


def test_deleted_volumes_displace_no_event_of_an_admin(cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit_trail, "EVENTS_MAX", dict.fromkeys(audit_trail.EVENTS_MAX, 3))
    set_level(cluster, 9)
    append(cluster, "credential-created", "contractor")
    for _ in range(5):
        append(cluster, "volume-deleted", "scratch")
    trail = audit_trail.find_page(cluster.views, FetchAuditTrail())
    assert [event.subject for event in trail.events] == ["contractor", *["scratch"] * 3]


def test_older_nodes_see_the_events_of_an_upgrade(cluster) -> None:
    set_level(cluster, 8)
    append(cluster, "credential-created", "contractor")
    assert cluster.state.count("audit-changes/") == 1
