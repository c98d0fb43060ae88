"""The terms of credentials: who may fetch secrets, prefixes, trees, and expiry by the cluster time."""

from __future__ import annotations

import math

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from blockstore.admin.credential_check import check_credentials
from blockstore.codec.files.control_record import LastUseRecord, TermsRecord, Transaction, encode_record
from blockstore.codec.messages import (
    CreateCredentialWithTerms,
    CreateExtendedKey,
    FetchAccessKey,
    FetchAuditTrail,
    ListCredentials,
    RevokeCredential,
    RotateCredential,
    SetGateway,
)
from blockstore.control.health.checks.credentials import check_expiring_credentials
from blockstore.control.state.terms import find_terms
from blockstore.control.state.views import last_use_key, node_key, terms_key
from blockstore.control.transactions import (
    credential_rotation,
    credential_terms,
    credentials,
    fetched_secrets,
)
from blockstore.errors import InvalidRequest, NotFound, PermissionDenied, TransactionConflict
from blockstore.runtime.interfaces import Peer
from tests.unit.control.cluster_state import ControlStateHarness, fingerprint
from tests.unit.control.sim_cluster import ADMIN, MockedClock, refused, sim_cluster

DAY = 86_400.0
YEAR = 365 * DAY
OLD, NEW, SALT = fingerprint(901), fingerprint(902), fingerprint(903)
APP = Peer("client", "app", "edit", OLD)


class Cluster(ControlStateHarness):
    def set_level(self, level):
        puts = [
            (node_key(node.node), encode_record(replace(node, level=level))) for node in self.views.nodes()
        ]
        self.apply(Transaction(self.requests.next(), (), tuple(puts)))

    def add_certificate(self, name="app", role="edit", mark=OLD, scope=None, **terms):
        arguments = {"name": name, "role": role, "fingerprint": mark, "request": self.requests.next()}
        terms = TermsRecord(1.0, **terms)
        self.apply(credentials.create_credential(self.views, scope=scope, terms=terms, **arguments))

    def add_key(self, name="key", **fields):
        message = CreateExtendedKey(name, "read", (), SALT, self.requests.next(), **fields)
        self.apply(credentials.create_access_key(self.views, message, bytes(32), TermsRecord(1.0)))

    def set_gateway(self, name, is_gateway):
        self.apply(
            credential_terms.set_gateway(self.views, SetGateway(name, is_gateway, self.requests.next()))
        )

    def may_fetch(self, peer=APP):
        try:
            return bool(credentials.get_access_key(self.views, "key", peer).secret)
        except PermissionDenied:
            return False

    def diagnose(self):
        return {
            each.check: each.what for each in check_credentials(credentials.credential_views(self.views, 0))
        }


@pytest.fixture
def cluster():
    harness = Cluster(1)
    harness.set_level(9)
    return harness


@pytest.mark.parametrize("role", ["read", "edit", "write"])
def test_only_admins_and_gateways_fetch_secrets(cluster, role):
    cluster.add_key()
    cluster.add_certificate(role=role)
    peer = Peer("client", "app", role, OLD)
    assert cluster.may_fetch(ADMIN)
    assert not cluster.may_fetch(peer)
    with pytest.raises(PermissionDenied):  # It does not learn which keys exist.
        credentials.get_access_key(cluster.views, "missing", peer)
    cluster.set_gateway("app", True)
    assert cluster.may_fetch(peer)
    assert cluster.diagnose() == {}


def test_older_certificate_keeps_the_right_until_it_is_removed(cluster):
    cluster.set_level(8)
    cluster.add_key()
    cluster.add_certificate()
    with pytest.raises(InvalidRequest):  # A node of the previous release would still give it secrets.
        cluster.set_gateway("app", False)
    cluster.set_level(9)
    rotation = RotateCredential("app", OLD, NEW, 0.0, cluster.requests.next())
    renewed = credential_terms.with_lifetime(find_terms(cluster.views, "app"), DAY, 0.0)
    cluster.apply(credential_rotation.rotate_credential(cluster.views, rotation, ADMIN, 0.0, renewed))
    assert cluster.may_fetch()
    assert "app" in cluster.diagnose()["secrets"]
    cluster.set_gateway("app", False)
    assert not cluster.may_fetch()
    assert cluster.diagnose() == {}


def test_reused_name_inherits_nothing(cluster):
    cluster.add_key()
    cluster.add_certificate(secrets="gateway", lifetime=DAY, ends=DAY)
    cluster.apply(
        Transaction(cluster.requests.next(), (), ((last_use_key("app"), encode_record(LastUseRecord(5.0))),))
    )
    cluster.apply(credentials.expire(cluster.views, cluster.views.credential("app"), cluster.requests.next()))
    cluster.add_certificate(mark=NEW)
    view = credentials.credential_views(cluster.views, 0.0)[0]
    assert (view.name, view.state, view.ends, view.last_used) == ("app", "valid", 0.0, 0.0)
    assert not cluster.may_fetch()


def test_fetch_conflicts_with_the_removal_of_the_right(cluster):
    cluster.add_key()
    cluster.add_certificate(secrets="gateway")
    fetch = fetched_secrets.record_fetch(cluster.views, "key", APP, cluster.requests.next())
    cluster.set_gateway("app", False)
    with pytest.raises(TransactionConflict):
        cluster.apply(fetch)


@pytest.mark.parametrize("options", [{"role": "mirror"}, {"scope": (("a", "edit"),)}])
def test_other_certificates_cannot_be_gateways(cluster, options):
    with pytest.raises(InvalidRequest):
        cluster.add_certificate(secrets="gateway", **options)
    cluster.add_certificate(**options)
    with pytest.raises(InvalidRequest):
        cluster.set_gateway("app", True)


def test_prefix_without_a_slash_must_be_explicit(cluster):
    with pytest.raises(InvalidRequest):  # As a client of the previous release sends it.
        cluster.add_key(prefixes=(("photos", "users/7"),))
    cluster.add_key(prefixes=(("photos", "users/7"),), has_explicit_prefixes=True)
    assert cluster.diagnose() == {}
    cluster.apply(Transaction(cluster.requests.next(), (), (), (terms_key("key"),)))  # As stored by 0.6.0.
    assert "key (photos/users/7*)" in cluster.diagnose()["prefixes"]
    assert credentials.get_access_key(cluster.views, "key", ADMIN).prefixes == (("photos", "users/7"),)


def test_key_for_a_tree_is_restricted_also_for_an_older_gateway(cluster):
    cluster.add_key(trees=("home",))
    key = credentials.get_access_key(cluster.views, "key", ADMIN)
    assert key.buckets == key.trees == ("home",)


def test_terms_need_every_node(cluster):
    cluster.set_level(8)
    with pytest.raises(InvalidRequest):
        cluster.add_key(trees=("home",))
    with pytest.raises(InvalidRequest):
        cluster.add_certificate(lifetime=DAY, ends=DAY)


@pytest.mark.parametrize("lifetime", [0.0, -1.0, math.nan, 11 * YEAR])
def test_invalid_lifetimes_are_refused(lifetime):
    with pytest.raises(InvalidRequest):
        credential_terms.with_lifetime(TermsRecord(), lifetime, 0.0)


def test_renewal_conflicts_with_expiry(cluster):
    cluster.add_certificate(lifetime=DAY, ends=DAY)
    expiry = credentials.expire(cluster.views, cluster.views.credential("app"), cluster.requests.next())
    rotation = RotateCredential("app", OLD, NEW, 0.0, cluster.requests.next())
    cluster.apply(credential_rotation.rotate_credential(cluster.views, rotation, ADMIN, 0.0, TermsRecord()))
    with pytest.raises(TransactionConflict):
        cluster.apply(expiry)


@pytest.mark.parametrize(
    ("lifetime", "remaining", "idle", "severities"),
    [
        (90, 6.9, 30, ["warning"]), (90, 7.1, 0, []), (90, 1, 40, []), (90, 1, None, []), (2, 1, 0, ["info"]),
    ],
)  # fmt: skip
def test_status_warns_a_week_before_a_used_credential_expires(cluster, lifetime, remaining, idle, severities):
    cluster.add_certificate(lifetime=lifetime * DAY, ends=YEAR + remaining * DAY)
    if idle is not None:
        use = last_use_key("app"), encode_record(LastUseRecord(YEAR - idle * DAY))
        cluster.apply(Transaction(cluster.requests.next(), (), (use,)))
    findings = [(each.code.name, each.severity) for each in check_expiring_credentials(cluster.views, YEAR)]
    assert findings == [("credential-expiring", severity) for severity in severities]


# --- on simulated nodes


class WrongClock(MockedClock):
    offset = 0.0

    def wall(self):
        return super().wall() + self.offset


async def restart_with_own_clocks(sim):
    clocks = {}
    for number in sim.machines:
        sim.kill(number)
    await trio.sleep(1)
    for number in sim.machines:
        sim.clock = clocks[number] = WrongClock()
        await sim.start(number)
    sim.clock = MockedClock()
    await sim.until(lambda: all(control.has_started for control in sim.running))
    await trio.sleep(1)
    return clocks


async def create(sim, name, lifetime, role="read", mark=OLD):
    await sim.ask(sim.leader, CreateCredentialWithTerms(name, role, mark, sim.request(), lifetime=lifetime))


async def fetch_states(sim):
    return {view.name: view.state for view in (await sim.ask(sim.leader, ListCredentials())).credentials}


@pytest.mark.parametrize("offset", [YEAR, -YEAR])
@pytest.mark.parametrize("is_wrong_at_creation", [False, True])
async def test_wrong_clock_of_the_leader_changes_no_end(
    autojump_clock: MockClock, offset, is_wrong_at_creation
):
    async with sim_cluster(3) as sim:
        clock = (await restart_with_own_clocks(sim))[sim.leader]
        clock.offset = offset * is_wrong_at_creation
        await create(sim, "app", 30.0)
        clock.offset = offset * (not is_wrong_at_creation)
        await create(sim, "other", None, mark=NEW)  # This wakes the leader before the next heartbeats.
        await trio.sleep(28)
        assert (await fetch_states(sim))["app"] == "valid"
        await trio.sleep(4)
        assert await fetch_states(sim) == {"app": "expired", "other": "valid", "root": "valid"}
        events = (await sim.ask(1, FetchAuditTrail(code="credential-expired"))).events
        assert [event.subject for event in events] == ["app"]


async def test_rotation_renews_and_a_new_leader_ends_the_key(autojump_clock: MockClock):
    async with sim_cluster(3) as sim:
        await sim.ask(sim.leader, CreateExtendedKey("key", "read", (), OLD, sim.request(), lifetime=20.0))
        await trio.sleep(15)
        await sim.ask(sim.leader, RotateCredential("key", f"s3:{OLD}", f"s3:{NEW}", 100.0, sim.request()))
        sim.kill(sim.leader)
        await trio.sleep(18)
        assert (await sim.ask(sim.leader, FetchAccessKey("key"))).previous
        await trio.sleep(4)
        assert isinstance(await refused(sim, sim.leader, FetchAccessKey("key")), NotFound)
        assert (await fetch_states(sim))["key"] == "expired"


async def test_rotation_can_remove_the_expiry(autojump_clock: MockClock):
    async with sim_cluster(1) as sim:
        await create(sim, "app", 5.0)
        await sim.ask(1, RotateCredential("app", OLD, NEW, 0.0, sim.request(), lifetime=math.inf))
        await trio.sleep(20)
        assert (await fetch_states(sim))["app"] == "valid"


async def test_last_admin_never_expires(autojump_clock: MockClock):
    async with sim_cluster(1) as sim:
        await create(sim, "first", 5.0, "admin")
        await create(sim, "second", 5.0, "admin", NEW)
        await sim.ask(1, RevokeCredential("root", sim.request()))
        await trio.sleep(20)
        assert await fetch_states(sim) == {"first": "expired", "root": "revoked", "second": "valid"}
