"""The part of the durability estimate that comes from machines failing with all their disks.

The Markov chain (`durability.py`) loses one fragment at a time, while a machine can take several. This model
adds the losses that involve a machine: the rate at which each of a chunk's machines fails, times the
probability that too many other fragments are missing before the machine's data has been rebuilt.

It applies to clusters of several machines in which some machine runs several nodes. On a single machine no
policy would meet a target, and a machine with one node is covered by the figures for correlated failures.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from blockstore.placement.assumptions import Assumptions, assumed_bytes
from blockstore.placement.durability import DAYS_PER_YEAR
from blockstore.placement.policy import Domain, Policy
from blockstore.placement.spread import even_counts
from blockstore.placement.topology import Topology


@dataclass(frozen=True, slots=True)
class MachineLayout:
    """How the failure domains of one kind lie on the machines."""

    room: tuple[int, ...]
    """The most fragments of one chunk that each machine can hold, largest first."""
    n_domains_left: int
    """The fewest failure domains that remain after one machine has failed."""
    machine_bytes: float
    """The data assumed to be on the largest machine."""

    @classmethod
    def of(cls, topology: Topology, domain: Domain) -> MachineLayout | None:
        """Return the layout, or None if the model does not apply to the topology."""
        machines = topology.domains("machine").values()
        if len(machines) < 2 or not topology.has_shared_machines:
            return None
        unit: Domain = "node" if domain == "machine" else domain
        room = sorted((len({disk.unit(unit) for disk in disks}) for disks in machines), reverse=True)
        by_domain = [{disk.unit("machine") for disk in disks} for disks in topology.domains(domain).values()]
        n_left = min(sum(units != {disks[0].unit("machine")} for units in by_domain) for disks in machines)
        capacity = max(sum(disk.capacity for disk in disks) for disks in machines)
        return cls(tuple(room), n_left, assumed_bytes(capacity))

    def counts(self, policy: Policy) -> list[int]:
        """Return the fragments on each machine of a chunk: even, or else the worst case."""
        if policy.domain in ("node", "machine"):
            counts = even_counts(policy.n, self.room)
        else:
            counts = []
            for n_units in self.room:
                counts.append(min(n_units, policy.n - sum(counts)))
        return [count for count in counts if count]

    def annual_loss(self, policy: Policy, assumptions: Assumptions, disk_days: float, latent: float) -> float:
        """Return the annual probability of a loss that involves a machine's failure.

        `disk_days` is the repair time of one disk. `latent` is the probability that the last `k` fragments
        are not all readable.
        """
        days = assumptions.repair_days(self.machine_bytes, has_spare_disk=self.n_domains_left >= policy.n)
        machine_down = -math.expm1(-assumptions.machine_failures_a_year * days / DAYS_PER_YEAR)
        # A disk counts if it fails during the machine's repair, or was still being repaired before.
        disk_down = -math.expm1(-assumptions.disk_failures_a_year * (days + disk_days) / DAYS_PER_YEAR)
        counts, fatal = self.counts(policy), 0.0
        for count in sorted(set(counts)):
            others = counts.copy()
            others.remove(count)
            shares = enumerate(_missing_distribution(others, machine_down, disk_down), count)
            fatal += counts.count(count) * math.fsum(
                share * (1.0 if n_missing > policy.m else latent if n_missing == policy.m else 0.0)
                for n_missing, share in shares
            )
        return -math.expm1(-assumptions.machine_failures_a_year * fatal)


def _missing_distribution(counts: Sequence[int], machine_down: float, disk_down: float) -> list[float]:
    """Return the probability of each number of missing fragments, on machines that hold `counts` of them."""
    shares = [1.0]
    for count in counts:
        on_machine = [
            (1 - machine_down) * math.comb(count, n) * disk_down**n * (1 - disk_down) ** (count - n)
            for n in range(count + 1)
        ]
        on_machine[count] += machine_down
        combined = [0.0] * (len(shares) + count)
        for n_before, before in enumerate(shares):
            for n_here, here in enumerate(on_machine):
                combined[n_before + n_here] += before * here
        shares = combined
    return shares
