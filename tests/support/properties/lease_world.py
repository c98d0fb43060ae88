"""Node leases on a simulated Raft group (`raft_world.py`), with clock drift.

Every leader grants leases continuously to the worst possible holder: its requests arrive instantly, and its
clock is the slowest allowed. The oracle compares simulated true time. No lease of an earlier term may be
valid when a new leader considers all of them expired, which is when it could give a volume to another node.
"""

from __future__ import annotations

from collections import Counter

from blockstore.codec.files.raft_messages import TimeoutNow, encode_message
from blockstore.config import CLOCK_DRIFT_MAX, ELECTION_SECONDS_MIN, NODE_LEASE_SECONDS
from blockstore.consensus.election import RaftRole
from blockstore.consensus.raft import Ready
from blockstore.control.earlier_leases import find_expiry
from blockstore.control.liveness import LeaseGranter, LeaseHolder
from blockstore.ids import NodeId
from tests.support.properties.raft_world import RaftModelDisk, RaftWorld, SimRaftMember

HOLDER = NodeId(100)
SLOWEST, FASTEST = 1 - 0.499 * CLOCK_DRIFT_MAX, 1 + 0.499 * CLOCK_DRIFT_MAX
STEP_SECONDS = 0.02
STRIKES = (
    "isolate",
    "isolate",
    "members",
    "late restart",
    "restart",
    "resign",
    "late transfer",
    "fail transfer",
)


class LeaseMember(SimRaftMember):
    """A Raft member that grants leases as `Supervisor` does."""

    world: LeaseWorld

    def __init__(self, world: RaftWorld, me: NodeId, disk: RaftModelDisk) -> None:
        super().__init__(world, me, disk)
        self.rate = world.rng.choice((SLOWEST, FASTEST))

    def start(self) -> None:
        self.granter = LeaseGranter()
        self.is_leader = False
        super().start()

    def execute(self, ready: Ready) -> None:
        core = self.core
        assert core is not None
        super().execute(ready)
        leads = core.leading is not None and self.applied >= core.leading.first_index
        if leads and not self.is_leader:
            self.granter.on_elected(self.clock(), find_expiry(core.voting.earlier_leases_ended_by))
            self.world.on_elected(core.term, (self.granter.expires_at(HOLDER) - self.clock()) / self.rate)
        self.is_leader = leads
        self.grant()

    def step(self) -> None:
        core = self.core
        assert core is not None
        self.grant()
        if self.world.is_eager and core.role is not RaftRole.LEADER:
            # Safety must not depend on the election timeouts, only on the refusal to vote.
            core.voting.election_at = min(core.voting.election_at, max(core.voting._trust_until, self.soon()))

    def soon(self) -> float:
        return self.clock() + self.world.rng.expovariate(1.0)

    def grant(self) -> None:
        assert self.core is not None
        if self.is_leader and (seconds := self.granter.grant(HOLDER, self.clock(), self.core.lease_until)):
            holder = LeaseHolder()
            holder.on_requested(0.0)
            holder.on_granted(0.0, seconds, 0)
            self.world.on_granted(self.core.term, holder.until(0) / SLOWEST)


class LeaseWorld(RaftWorld):
    member_type = LeaseMember

    def __init__(self, seed: int, n_voters: int) -> None:
        self.is_eager = seed % 2 == 1
        self.valid_until: dict[int, float] = {}  # by term: when its last lease expires
        self.waits_until: dict[int, float] = {}  # by term: when its leader considers earlier leases expired
        self.waits = Counter[str]()
        super().__init__(seed, n_voters)
        self.delay = self.rng.choice((0.0002, 0.002, 0.02))
        self._step()

    # --- the oracle

    def on_granted(self, term: int, seconds: float) -> None:
        self.valid_until[term] = max(self.valid_until.get(term, 0.0), self.now + seconds)
        for later in self.waits_until:
            self._check(term, later)

    def on_elected(self, term: int, wait_seconds: float) -> None:
        self.waits_until[term] = self.now + wait_seconds
        self.waits["short" if wait_seconds < NODE_LEASE_SECONDS / 2 else "long"] += 1
        for earlier in self.valid_until:
            self._check(earlier, term)

    def _check(self, earlier: int, later: int) -> None:
        overlap = self.valid_until[earlier] - self.waits_until[later]
        assert earlier >= later or overlap <= 0, f"leases of terms {earlier} and {later} overlap by {overlap}"

    # --- faults

    def _step(self) -> None:
        for member in self.live():
            assert isinstance(member, LeaseMember)
            if member.paused is None:
                member.step()
        self.after(STEP_SECONDS, self._step)

    def _isolate(self, node: NodeId) -> None:
        self.cut = {(a, b) for a in self.nodes for b in self.nodes if (a == node) != (b == node)}

    def _restart(self, member: SimRaftMember) -> None:
        if member.core is not None:
            member.crash()
        member.start()

    def _fail_transfer(self, leader: SimRaftMember) -> None:
        """Let the leader resign to a node that never learns of it, while the other voters are campaigning."""
        assert leader.core is not None
        voters = sorted(leader.core.membership.voters - {leader.me})
        self.rng.shuffle(voters)
        near = {leader.me, *voters[: (len(voters) + 1) // 2]}
        self.cut = {(a, b) for a in self.nodes for b in self.nodes if (a in near) != (b in near)}
        self.run_until(self.now + self.rng.uniform(0.6, 1.2))
        self.cut = {(leader.me, node) for node in near}
        leader.run(leader.resign)

    def _delay_transfer(self, leader: SimRaftMember) -> None:
        """Let the leader resign to a node that gets the request only after its trust has expired."""
        core = leader.core
        assert core is not None
        assert core.leading is not None
        successor, term = core.leading.transfer_target(leader.clock()), core.term
        self.cut = {(leader.me, successor)}
        self.run_until(self.now + 0.3)
        if leader.core is not core or core.term != term or leader.paused is not None or core.leading is None:
            return
        if successor and core.leading.transfer_target(leader.clock()) == successor:
            leader.resign()
            self.run_until(self.now + self.rng.uniform(0.1, 0.2))
            self.cut.clear()
            self.transmit(leader.me, successor, encode_message(TimeoutNow(term)))

    def strike_leader(self, leader: SimRaftMember) -> None:
        """Depose the leader in one of the ways that leave its leases running for longest."""
        assert leader.core is not None
        match self.rng.choice(STRIKES):
            case "isolate":
                self._isolate(leader.me)
            case "members":
                for _ in range(self.rng.randint(1, 3)):
                    self.change_members()
                    self.run_until(self.now + self.rng.uniform(0.0, 0.1))
                self._isolate(leader.me)
            case "late transfer":
                self._delay_transfer(leader)
            case "late restart":  # just after its last grant
                self._isolate(leader.me)
                self.run_until(self.now + ELECTION_SECONDS_MIN / 2)
                left = leader.core.lease_until - leader.clock() if leader.core is not None else 0.0
                self.run_until(self.now + max(0.0, left))
                self._restart(leader)
            case "restart":
                self._restart(leader)
            case "resign":
                for _ in range(self.rng.randint(1, 3)):
                    for member in self.live():
                        member.run(member.resign)
                    self.run_until(self.now + self.rng.uniform(0.0, 0.1))
            case _:
                self._fail_transfer(leader)

    def run(self, seconds: float) -> None:
        """Alternate between faults aimed at the leader and the general faults of `RaftWorld`."""
        end = self.now + seconds
        while self.now < end:
            leader = self.leader()
            if leader is not None and self.rng.random() < 0.7:
                self.strike_leader(leader)
            else:
                self.one_fault()
            self.run_until(self.now + self.rng.uniform(0.1, 1.2))
            self.cut.clear()
            for member in list(self.nodes.values()):
                member.start_if_down()
            self.run_until(self.now + self.rng.uniform(0.0, 1.0))


def run_lease_seed(seed: int) -> Counter[str]:
    """Run one seed, and return how many leaders had the short and the long wait."""
    n_voters = (3, 3, 1, 3, 5)[seed % 5]
    world = LeaseWorld(seed, n_voters)
    world.run(20.0)
    return world.waits
