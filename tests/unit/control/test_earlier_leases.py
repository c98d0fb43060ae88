"""The limit on grants, and the conditions under which a new leader may rely on it."""

from __future__ import annotations

import math

import pytest

from blockstore.config import CLOCK_DRIFT_MAX, ELECTION_SECONDS_MIN, NODE_LEASE_SECONDS
from blockstore.control.earlier_leases import OVERHANG_SECONDS, find_expiry
from blockstore.control.liveness import LeaseGranter, LiveSet, next_failover_at
from blockstore.ids import NodeId

A, B, C = NodeId(1), NodeId(2), NodeId(3)


@pytest.mark.parametrize("raft_lease_left", [0.001, 0.2, 0.495])
def test_grant_outlasts_raft_lease_by_the_overhang_but_its_leader_waits_in_full(
    raft_lease_left: float,
) -> None:
    granter = LeaseGranter()
    granter.on_elected(0.0)
    assert granter.grant(B, 10.0, 10.0 + raft_lease_left) == pytest.approx(raft_lease_left + OVERHANG_SECONDS)
    assert granter.expires_at(B) == 10.0 + NODE_LEASE_SECONDS


def test_new_leader_waits_for_the_overhang_on_the_slowest_clock() -> None:
    granter = LeaseGranter()
    granter.on_elected(10.0, find_expiry(10.0))
    wait = granter.expires_at(B) - 10.0
    assert OVERHANG_SECONDS * (1 + CLOCK_DRIFT_MAX) <= wait < OVERHANG_SECONDS + 0.01


def test_overhang_and_refusal_to_vote_cover_a_full_lease() -> None:
    """The grants of the leaders before the last one are bounded only by their full length."""
    assert ELECTION_SECONDS_MIN + OVERHANG_SECONDS >= NODE_LEASE_SECONDS


def test_election_that_proves_nothing_gives_no_bound() -> None:
    assert find_expiry(math.inf) == math.inf


def test_leader_wakes_when_a_node_is_both_silent_and_without_lease() -> None:
    live, granter = LiveSet(A, 0.0, 0.0), LeaseGranter()
    granter.on_elected(0.0)
    live.on_heartbeat(B, 1, 5.0, 0.0)
    granter.grant(B, 4.9, 5.3)
    due = next_failover_at([B, C], live, granter, 5.5)
    assert due == pytest.approx(5.0 + NODE_LEASE_SECONDS, abs=0.002)
    assert not live.is_live(B, due)
    assert next_failover_at([B, C], live, granter, due) == math.inf, "a past failure must not cause spinning"
