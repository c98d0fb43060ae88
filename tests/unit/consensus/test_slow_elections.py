"""Voters elect a leader although an election's two syncs take longer than its usual timeout."""

import heapq
import random
from functools import partial
from itertools import count

import pytest

from blockstore.codec.files.raft_file import HardState
from blockstore.codec.files.raft_messages import Members
from blockstore.consensus.log_view import LogView
from blockstore.consensus.membership import RaftMembership
from blockstore.consensus.raft import Raft

SECONDS_MAX = 40


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize(
    "sync_seconds", [(0.5,) * 3, (1,) * 5, (2,) * 3, (0.01, 1.5, 1.5), (0.01, 0.3, 1, 1, 2)], ids=str
)
def test_slow_disks_elect_a_leader_that_commits(sync_seconds, seed):
    rng, nodes = random.Random(seed), tuple(range(1, len(sync_seconds) + 1))
    cores = {
        node: Raft(
            node, HardState(0, 0, 0), LogView(0, 0, ()), RaftMembership(0, Members(nodes), ()), 0, rng, 0
        )
        for node in nodes
    }
    order = count()
    events = [
        (step / 50, next(order), node, cores[node].tick) for step in range(50 * SECONDS_MAX) for node in nodes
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
