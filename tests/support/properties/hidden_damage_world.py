"""A simulated Raft group (`raft_world.py`) in which one disk at a time loses data without a trace.

Each round lets a bare majority commit entries, then crashes members and rolls back one disk. The members
return within the wait for absent voters, so all of `RaftWorld`'s invariants must hold.
"""

from __future__ import annotations

from copy import deepcopy

from blockstore.consensus.recovered_logs import WAIT_SECONDS
from tests.support.properties.raft_world import RaftWorld


class HiddenDamageWorld(RaftWorld):
    are_logs_recovered = True

    def __init__(self, seed: int, n_voters: int) -> None:
        super().__init__(seed, n_voters, faults=False)
        self.very_late = 0.0

    def run_round(self) -> None:
        rng, members = self.rng, list(self.nodes.values())
        self.recover(20.0)
        rng.shuffle(members)
        lagging, damaged = {member.me for member in members[: len(members) // 2]}, members[-1]
        backup = deepcopy(damaged.disk)
        self.cut = {(a, b) for a in self.nodes for b in self.nodes if {a, b} & lagging}
        self.run(rng.uniform(0.2, 2.0))
        for member in members:
            if member is damaged or rng.random() < 0.7:
                member.crash()
                is_early = member is damaged or member.me in lagging
                self.after(rng.uniform(0.0, 0.3 if is_early else WAIT_SECONDS - 1), member.start)
        if rng.random() < 0.5:  # Only the log is older.
            backup.hard = damaged.disk.hard
        damaged.disk = backup
        self.cut.clear()
        self.run(WAIT_SECONDS + 1)


def run_seed(seed: int) -> None:
    world = HiddenDamageWorld(seed, n_voters=(3, 3, 5)[seed % 3])
    for _ in range(2):
        world.run_round()
    world.recover(20.0)
