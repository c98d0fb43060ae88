"""Placement groups, computed from the topology and policy by weighted rendezvous hashing.

For each group, a failure domain of weight w arrives at time -log(u) / w for a uniform u, and the earliest
domains are chosen. Each domain is thus chosen in proportion to its weight, and adding or removing one moves
only its own share (Thaler and Ravishankar, 1998; Weil et al., "CRUSH", 2006, whose straw2 bucket works this
way). The disk within a domain is chosen likewise, weighted by capacity.

Where machines run several nodes, the nodes race, and a node is skipped if its machine already has its share
of the group (`spread.py`). The first node of a machine arrives as a domain with the machine's total weight
would. A table therefore depends on which nodes share a machine, and not on the machines' names.

Only integer arithmetic and SHAKE-128 are used, so the table is identical on every machine and in every
release, which a golden test enforces. One hash call yields a domain's draws for 1,024 groups. Among domains
of equal weight, u alone determines the order, so only a few finalists need logarithms.
"""

from __future__ import annotations

import struct
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from hashlib import shake_128
from heapq import nlargest

from blockstore.errors import InvalidRequest
from blockstore.ids import DiskId
from blockstore.placement.policy import Domain, Policy
from blockstore.placement.spread import even_counts
from blockstore.placement.topology import Topology, TopologyDisk

Group = tuple[DiskId, ...]

_BLOCK = 1_024
"""Groups drawn per hash call. This takes 8 KiB per domain, regardless of the table's size."""
_SALT = b"blockstore placement 1"
"""Changing the salt changes every table, and would require a data migration."""
_LOG_BITS = 32
"""Fraction bits of a logarithm. Among 10,000 domains, arrival times differ by about 2^-14."""


def groups(
    topology: Topology, policy: Policy, n_groups: int, previous: Sequence[Group] = ()
) -> tuple[Group, ...]:
    """Return `n_groups` groups of `policy.n` disks in distinct failure domains, weighted by capacity.

    Disks that remain from the `previous` table keep their positions, so their shards do not move. Raises
    InvalidRequest if there are too few domains.
    """
    topology = topology.of_class(policy.disk_class)
    n_domains = len(topology.domains(policy.domain))
    if n_domains < policy.n:
        raise InvalidRequest(
            f"Storage policy {policy} needs disks in {policy.n} different {policy.domain}s, but only "
            f"{n_domains} can accept data."
        )
    return tuple(
        _keep_positions(chosen, previous[number]) if number < len(previous) else chosen
        for number, chosen in enumerate(_draw(_domains(topology, policy), policy, n_groups))
    )


def _domains(topology: Topology, policy: Policy) -> Mapping[str, tuple[TopologyDisk, ...]]:
    """Group the disks that accept data by the domains that race, sorted by domain name."""
    racing: Domain = "node" if policy.domain == "machine" else policy.domain
    by_domain: dict[str, list[TopologyDisk]] = {}
    for disk in topology.disks:
        if disk.takes_data:
            by_domain.setdefault(domain_of(disk, racing), []).append(disk)
    return {name: tuple(by_domain[name]) for name in sorted(by_domain)}


def domain_of(disk: TopologyDisk, domain: Domain) -> str:
    """Return the name of the disk's failure domain."""
    if domain == "disk":
        return f"disk/{disk.disk}"
    if domain == "node":
        return f"node/{disk.node}"
    if domain == "machine":
        return f"machine/{disk.machine}" if disk.machine else f"node/{disk.node}"
    return "zone/" + "/".join(part.replace("%", "%25").replace("/", "%2F") for part in disk.zone)


def _draw(domains: Mapping[str, tuple[TopologyDisk, ...]], policy: Policy, n_groups: int) -> Iterator[Group]:
    """Yield each placement group, with one disk from each of its highest-ranked domains."""
    seeds = [_seed(policy, name) for name in domains]
    pickers = [_DiskPicker(policy, disks) for disks in domains.values()]
    race = _Race([picker.weight for picker in pickers])
    machines = [disks[0].unit("machine") for disks in domains.values()]
    is_shared = policy.domain in ("node", "machine") and len(set(machines)) < len(machines)
    choose = _EvenRace(race, machines, policy.n).first if is_shared else partial(race.first, n=policy.n)
    for first in range(0, n_groups, _BLOCK):
        size = min(_BLOCK, n_groups - first)
        columns = [_draws(seed + str(first // _BLOCK).encode(), size) for seed in seeds]
        for group, draws in enumerate(zip(*columns, strict=True), first):
            yield tuple(pickers[domain].pick(group) for domain in choose(draws))


def _seed(policy: Policy, name: str) -> bytes:
    """Return the hash seed for a policy and a name."""
    return b"\0".join((_SALT, policy.text.encode(), name.encode(), b""))


def _draws(seed: bytes, size: int) -> tuple[int, ...]:
    """Return `size` pseudorandom 64-bit integers. A longer result extends a shorter one."""
    return struct.unpack(f"<{size}Q", shake_128(seed).digest(8 * size))


def weight_of(capacity: int) -> int:
    """Round a capacity to five significant bits, so that small size differences move no data."""
    shift = max(0, capacity.bit_length() - 5)
    return capacity >> shift << shift


class _DiskPicker:
    """Selection of a disk within one failure domain for each group."""

    def __init__(self, policy: Policy, disks: tuple[TopologyDisk, ...]) -> None:
        self._disks = disks
        self._seeds = [_seed(policy, f"within/{disk.disk}") for disk in disks]
        weights = [weight_of(disk.capacity) for disk in disks]
        self.weight = sum(weights)
        self._race = _Race(weights)

    def pick(self, group: int) -> DiskId:
        """Choose this domain's disk for a placement group by weighted rendezvous hashing."""
        if len(self._disks) == 1:
            return self._disks[0].disk
        number = str(group).encode()
        draws = [_draws(seed + number, 1)[0] for seed in self._seeds]
        return self._disks[self._race.first(draws, 1)[0]].disk


class _Race:
    """Weighted rendezvous selection among candidates with fixed weights."""

    def __init__(self, weights: Sequence[int]) -> None:
        self._weights = weights
        by_weight: dict[int, list[int]] = {}
        for index, weight in enumerate(weights):
            by_weight.setdefault(weight, []).append(index)
        self._classes = list(by_weight.values())

    def first(self, draws: Sequence[int], n: int) -> list[int]:
        """Return the indices of the first `n` arrivals in order. Ties (2^-32) go to the lower index."""
        draw_of = draws.__getitem__
        if len(self._classes) == 1:
            return nlargest(n, self._classes[0], key=draw_of)
        finalists = [index for same in self._classes for index in nlargest(n, same, key=draw_of)]
        arrival = {index: (_minus_log2(draws[index]) << 64) // self._weights[index] for index in finalists}
        return sorted(finalists, key=lambda index: (arrival[index], index))[:n]


class _EvenRace:
    """Selection of the earliest `n` nodes that are spread evenly over their machines."""

    def __init__(self, race: _Race, machines: Sequence[object], n: int) -> None:
        self._race, self._machines, self._n = race, machines, n
        counts = even_counts(n, list(Counter(machines).values()))
        self._most = max(counts)
        self._n_with_most = counts.count(self._most)

    def first(self, draws: Sequence[int]) -> list[int]:
        """Return the indices of the chosen nodes. Later arrivals are ranked only if they are needed."""
        n_ranked = 2 * self._n
        while len(chosen := self._take(self._race.first(draws, n_ranked))) < self._n:
            n_ranked *= 4
        return chosen

    def _take(self, arrivals: Sequence[int]) -> list[int]:
        chosen: list[int] = []
        counts: dict[object, int] = {}
        n_with_most = 0
        for index in arrivals:
            count = counts.get(self._machines[index], 0) + 1
            if count < self._most or (count == self._most and n_with_most < self._n_with_most):
                counts[self._machines[index]] = count
                n_with_most += count == self._most
                chosen.append(index)
        return chosen


def _minus_log2(draw: int) -> int:
    """Return -log2((draw + 1/2) / 2^64) with `_LOG_BITS` fraction bits, rounded up.

    Squaring the mantissa doubles its logarithm, whose integer part is the next bit.
    """
    odd = 2 * draw + 1
    length = odd.bit_length()
    mantissa = odd << (65 - length)  # in [2^64, 2^65), standing for [1, 2)
    log = length - 1
    for _ in range(_LOG_BITS):
        mantissa = (mantissa * mantissa) >> 64
        log <<= 1
        if mantissa >> 65:
            mantissa >>= 1
            log |= 1
    return (65 << _LOG_BITS) - log


def _keep_positions(chosen: Group, previous: Group) -> Group:
    """Reorder `chosen` so that the disks that were in `previous` keep their positions."""
    if len(previous) != len(chosen):
        return chosen
    staying = set(chosen) & set(previous)
    arriving = iter(disk for disk in chosen if disk not in staying)
    return tuple(disk if disk in staying else next(arriving) for disk in previous)
