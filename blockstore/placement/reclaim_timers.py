"""The timers of reclaiming, which owners and the nodes of short disks must agree on.

They derive from two base values, so that they stay in order. See docs/design/space.md.
"""

from __future__ import annotations

from dataclasses import dataclass

from blockstore.config import STALL_SECONDS_MAX


@dataclass(frozen=True, slots=True)
class ReclaimTimers:
    """Durations in seconds. Creating an instance asserts their order."""

    urgent_exchange: float
    """The interval between exchanges while writes wait or a pass runs. It grows beyond four nodes."""
    idle_exchange: float
    exchange_max: float
    state_fresh: float
    """A write waits for the next exchange if the last response is this much older than the write."""
    replan: float
    notice: float
    """How long a refusal waits for the offer of another node, which has just deleted something."""
    takeover_delay: float
    """Takeovers count as an offer after this time. Each offer postpones the refusals of a full store."""
    pending_max: float
    """How long writes wait for takeovers or rebalancing that do not advance."""
    overdue: float
    """A write that has waited for this long may use the margin of the workspace."""
    write_wait_max: float
    """A write is answered with `Busy` after this time, because its client may have given up."""
    slowed: float
    """How long the status reports that a write has waited for reclaiming."""
    ranking_per_chunk: float
    """The minimum pause between two rankings of a chunk table, which is about 20 times their duration."""
    ranking_max: float
    failed_victim: float
    """How long a chunk is skipped after a pass could not reclaim it, for example because it is unreadable."""
    failed_passes: float
    """How long a volume makes no offer after a series of failed passes, so that no write waits forever."""
    offer: float
    """How long the offer and the lease of a silent node last."""
    offer_grace: float
    """How long owners have to make an offer after the disk became short, or after the last was withdrawn."""
    contender: float
    """How long a silent node counts as waiting for the lease or for headroom."""
    repair_demand: float
    """How long writers leave space for a repair that was refused. Its owner retries several times."""
    turn: float
    """While repairs keep being refused, they take turns with writers. A rebuild can last for hours."""

    def __post_init__(self) -> None:
        assert self.urgent_exchange < self.state_fresh < self.contender, "a writer must count as a contender"
        assert 2 * self.urgent_exchange < self.notice, "a plan and its offer must precede a refusal"
        assert self.idle_exchange + self.exchange_max < self.offer, "a slow exchange must not end a lease"
        assert self.takeover_delay + self.replan + self.idle_exchange < self.offer_grace, "offers come first"
        assert self.offer_grace < self.failed_passes < self.failed_victim, "a failing volume must give way"
        assert self.offer_grace < self.write_wait_max < self.pending_max, "a full store must refuse in time"
        assert self.state_fresh < self.overdue < self.write_wait_max, "a write must be paced before it fails"
        assert self.turn < self.repair_demand, "a repair must keep its claim during the writers' turn"
        assert self.replan < self.ranking_max < self.failed_victim, "skipped victims must be ranked again"


def derive_timers(beat: float = 1.0, patience: float = STALL_SECONDS_MAX) -> ReclaimTimers:
    """Return the timers for the interval between idle exchanges, and the time after which work is stalled."""
    return ReclaimTimers(
        urgent_exchange=beat / 50,
        idle_exchange=beat,
        exchange_max=4 * beat,
        state_fresh=beat / 4,
        replan=beat / 2,
        notice=beat / 8,
        takeover_delay=beat,
        pending_max=6 * patience,
        overdue=beat,
        write_wait_max=patience,
        slowed=patience,
        ranking_per_chunk=beat / 20_000,
        ranking_max=3 * patience,
        failed_victim=6 * patience,
        failed_passes=patience,
        offer=8 * beat,
        offer_grace=3 * beat,
        contender=beat,
        repair_demand=1.5 * patience,
        turn=patience,
    )


TIMERS = derive_timers()
