"""A join credential admits one node within one hour."""

from __future__ import annotations

import functools

import pytest
import trio
from msgspec.structs import replace

from blockstore.codec.credential import create_authority
from blockstore.codec.feature_level import LEVEL
from blockstore.codec.files.control_record import Transaction
from blockstore.codec.join_credential import JoinCredential, issue_join_credential
from blockstore.codec.messages import (
    CreateAccessKey,
    CreateCredential,
    FetchAdmission,
    FetchView,
    JoinNode,
    ListCredentials,
    RevokeCredential,
)
from blockstore.control.admission import decide_admission, listed_fingerprints
from blockstore.control.transactions import credentials
from blockstore.control.transactions.credentials import JOIN_SECONDS, is_expired
from blockstore.errors import InvalidRequest, PermissionDenied
from blockstore.ids import GiB
from blockstore.runtime.interfaces import Peer
from tests.unit.control.cluster_state import ControlStateHarness, fingerprint
from tests.unit.control.sim_cluster import SimControlCluster, sim_cluster
from tests.unit.mentions import mentions


@functools.cache
def join_credential(name: str) -> JoinCredential:
    return issue_join_credential(create_authority("lab"), name)


async def create(cluster: SimControlCluster, name: str = "new") -> None:
    prints = join_credential(name).client.fingerprint, join_credential(name).node.fingerprint
    await cluster.ask(1, CreateCredential(name, "join", prints[0], cluster.request(), prints[1]))
    await cluster.until(lambda: all(item.views.credential(name) for item in cluster.running))


def request_of(cluster: SimControlCluster, machine: int, name: str = "new") -> JoinNode:
    at = f"10.0.1.{machine}", 7440, 7441, "", "", b"%040d" % machine
    return JoinNode(join_credential(name).node.der, *at, (), (GiB,), cluster.request(), LEVEL)


async def send_request(
    cluster: SimControlCluster, message: object, through: int = 1, name: str = "new"
) -> object:
    peer = Peer("client", name, "join", join_credential(name).client.fingerprint)
    connection = cluster.network.as_peer(peer, name).channel(cluster.machines[through].address)
    return (await connection.call(message, (), cluster.clock.now() + 10)).message


async def state(cluster: SimControlCluster) -> str:
    return next(
        item.state for item in (await cluster.ask(1, ListCredentials())).credentials if item.name == "new"
    )


def let_the_hour_pass(cluster: SimControlCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    wall = type(cluster.clock).wall
    monkeypatch.setattr(type(cluster.clock), "wall", lambda clock: wall(clock) + JOIN_SECONDS)


def n_nodes(cluster: SimControlCluster) -> int:
    return max(len(item.views.nodes()) for item in cluster.running)


async def test_repeated_join_is_idempotent_after_expiry(autojump_clock, monkeypatch) -> None:
    async with sim_cluster(1) as cluster:
        await create(cluster)
        assert await state(cluster) == "valid"
        request = request_of(cluster, 1)
        first = await send_request(cluster, request)
        let_the_hour_pass(cluster, monkeypatch)
        assert await send_request(cluster, request) == first
        assert await send_request(cluster, replace(request, request=cluster.request())) == first
        assert (n_nodes(cluster), await state(cluster)) == (2, "used")


async def test_only_one_concurrent_join_succeeds(autojump_clock) -> None:
    async with sim_cluster(3) as cluster:
        await create(cluster)
        refusals = []

        async def join(machine: int) -> None:
            try:
                await send_request(cluster, request_of(cluster, machine), through=machine)
            except PermissionDenied as error:
                refusals.append(str(error))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(join, 2)
            nursery.start_soon(join, 3)
        [refusal] = refusals
        assert refusal == mentions("once", "node 4")
        assert n_nodes(cluster) == 4


async def test_expired_credential_is_refused(autojump_clock, monkeypatch) -> None:
    async with sim_cluster(1) as cluster:
        await create(cluster)
        let_the_hour_pass(cluster, monkeypatch)
        for message in (request_of(cluster, 1), FetchView()):
            with pytest.raises(PermissionDenied, match="expired"):
                await send_request(cluster, message)
        with pytest.raises(PermissionDenied, match="expired"):
            cluster.running[0].peer_of_certificate(join_credential("new").client.fingerprint, "client", "new")
        assert (n_nodes(cluster), await state(cluster)) == (1, "over")


async def test_revoked_credential_is_refused(autojump_clock) -> None:
    async with sim_cluster(1) as cluster:
        await create(cluster)
        await cluster.ask(1, RevokeCredential("new", cluster.request()))
        with pytest.raises(PermissionDenied, match="revoked"):
            await send_request(cluster, request_of(cluster, 1))
        assert (n_nodes(cluster), await state(cluster)) == (1, "revoked")


async def test_credential_admits_only_its_own_certificate(autojump_clock) -> None:
    async with sim_cluster(1) as cluster:
        await create(cluster)
        with pytest.raises(PermissionDenied, match="node certificate"):
            await send_request(cluster, request_of(cluster, 1, "other"))


async def test_repeat_with_other_credential_is_refused(autojump_clock) -> None:
    async with sim_cluster(1) as cluster:
        await create(cluster)
        await create(cluster, "other")
        request = request_of(cluster, 1)
        await send_request(cluster, request)
        with pytest.raises(InvalidRequest, match=r"node 2\b.*credential"):
            await send_request(
                cluster, replace(request, certificate=join_credential("other").node.der), name="other"
            )


async def test_join_credential_cannot_see_volumes(autojump_clock) -> None:
    async with sim_cluster(1) as cluster:
        await create(cluster)
        await cluster.create_volume(1, "photos")
        assert (await send_request(cluster, FetchView("photos"))).volume is None


def listing(cluster: ControlStateHarness) -> Transaction:
    message = CreateCredential("new", "join", fingerprint(70), cluster.requests.next(), fingerprint(71))
    return credentials.create_join_credential(cluster.views, message, 10_000.0)


def test_a_clock_that_ran_ahead_does_not_lengthen_the_hour() -> None:
    cluster = ControlStateHarness(1)
    cluster.apply(listing(cluster))
    record = cluster.views.credential("new")
    over = [is_expired(record, 10_000.0 + later) for later in (-3_601, -60, 0, 3_599, 3_600)]
    assert over == [True, False, False, False, True]


def test_fingerprint_is_stored_in_a_form_that_no_certificate_matches() -> None:
    cluster = ControlStateHarness(1)
    cluster.apply(listing(cluster))
    assert cluster.views.credential("new").fingerprint != fingerprint(70)
    assert credentials.credential_views(cluster.views, 0.0)[0].fingerprint == fingerprint(70)
    assert fingerprint(70) in listed_fingerprints(cluster.views)


def test_join_role_is_refused_by_gateways_and_access_keys() -> None:
    cluster = ControlStateHarness(1)
    cluster.apply(listing(cluster))
    admission = decide_admission(cluster.views, FetchAdmission(fingerprint(70), "new"))
    assert not admission.role
    assert "role join" in admission.refusal
    key = CreateAccessKey("key", "join", (), fingerprint(72), cluster.requests.next())
    with pytest.raises(InvalidRequest, match="role join"):
        credentials.create_access_key(cluster.views, key, bytes(32))
