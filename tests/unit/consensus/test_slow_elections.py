"""Voters elect a leader although an election's two syncs take longer than its usual timeout."""

import heapq
import random
from functools import partial
from itertools import count

import pytest

from blockstore.codec.files.raft_file import HardState
from blockstore.codec.files.raft_messages import COMMAND, LogEntry, Members
from blockstore.consensus.log_view import LogView
from blockstore.consensus.membership import RaftMembership
from blockstore.consensus.raft import Raft

SECONDS_MAX = 40
SLOW_SYNCS = [(0.5,) * 3, (2,) * 3, (0.01, 1.5, 1.5), (1.5, 0.01, 0.01)]


def build_core(node, n_nodes, rng, entries=(), **options):
    membership = RaftMembership(0, Members(tuple(range(1, n_nodes + 1))), ())
    return Raft(node, HardState(1, 0, 0), LogView(0, 0, entries), membership, 0, rng, 0, **options)


def run_until_commit(cores, sync_seconds):
    order = count()
    events = [
        (step / 50, next(order), node, cores[node].tick) for step in range(50 * SECONDS_MAX) for node in cores
    ]
    while not all(core.commit_index for core in cores.values()):
        assert events, f"There is no leader in term {cores[1].term}."
        now, _, node, handle = heapq.heappop(events)
        ready = handle(now)
        for to, message in ready.send:
            heapq.heappush(events, (now + 0.001, next(order), to, partial(cores[to].receive, node, message)))
        if ready.hard_state or ready.persist:
            done = partial(
                cores[node].persisted, ready.hard_state, ready.persist[-1] if ready.persist else None
            )
            heapq.heappush(events, (now + sync_seconds[node - 1], next(order), node, done))
    assert now < SECONDS_MAX


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("sync_seconds", [*SLOW_SYNCS, (1,) * 5, (0.01, 0.3, 1, 1, 2)], ids=str)
def test_slow_disks_elect_a_leader_that_commits(sync_seconds, seed):
    rng, n_nodes = random.Random(seed), len(sync_seconds)
    run_until_commit({node: build_core(node, n_nodes, rng) for node in range(1, n_nodes + 1)}, sync_seconds)


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("sync_seconds", [(0.01,) * 3, *SLOW_SYNCS], ids=str)
def test_voter_with_a_long_timeout_wins_against_one_that_lost_an_entry(sync_seconds, seed):
    rng, entry = random.Random(seed), LogEntry(1, 1, COMMAND, b"committed")
    cores = {
        1: build_core(1, 3, rng, [entry]),
        2: build_core(2, 3, rng, is_recovered=True),
        3: build_core(3, 3, rng),
    }
    for term in range(2, 8):
        cores[1].voting.follow(term, 0, 0)
    run_until_commit(cores, sync_seconds)
    assert [core.log.entry(1) for core in cores.values()] == [entry] * 3
