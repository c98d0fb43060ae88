"""Selection of the most space-efficient storage policy that meets a durability target.

"9 nines" means that the annual probability of losing a given object is at most 10^-9, according to the Markov
model with serial repairs and independent disk failures, plus the failures of machines that run several nodes.
Other correlated failures have no known probability, so they are a separate requirement:
data must stay readable and writable after the loss of any one failure domain or machine, and of any one zone
if there are at least `config.TARGET_ZONES_MIN` zones.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterator, Sequence
from dataclasses import astuple, dataclass, replace

from blockstore import config
from blockstore.errors import InvalidRequest
from blockstore.formatting import format_days
from blockstore.placement.assumptions import Assumptions, assumed_bytes
from blockstore.placement.class_needs import policy_parts
from blockstore.placement.durability import (
    DAYS_PER_YEAR,
    aligned_window,
    annual_loss,
    copyset_loss,
    mttdl,
    nines,
)
from blockstore.placement.policy import REPLICAS_MAX, Domain, Policy
from blockstore.placement.spread import even_counts
from blockstore.placement.topology import Topology

NINES_MAX = 99
"""No policy reaches this. The resulting error reports the achievable number."""

_FORM = re.compile(r"([0-9]{1,3}) ?nines?")


@dataclass(frozen=True, slots=True)
class MachineLayout:
    """How the failure domains of one kind lie on the machines.

    The Markov chain (`durability.py`) loses one fragment at a time, while a machine can take several. This
    model adds the losses that involve a machine: the rate at which each of a chunk's machines fails, times
    the probability that too many other fragments are missing before the machine's data has been rebuilt.

    It applies to clusters of several machines in which some machine runs several nodes. On a single machine
    no policy would meet a target, and a machine with one node is covered by the figures for correlated
    failures.
    """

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


def parse_target(text: str) -> int:
    """Parse a target such as `9 nines`."""
    match = _FORM.fullmatch(" ".join(text.split()).lower())
    if match is None:
        raise InvalidRequest(f"Invalid durability target {text[:80]!r}. Use a value such as '9 nines'.")
    return check_target(int(match[1]))


def check_target(target: int) -> int:
    """Return the durability target in nines, or raise InvalidRequest if it is out of range."""
    if not 1 <= target <= NINES_MAX:
        raise InvalidRequest(f"A durability target must be between 1 and {NINES_MAX} nines, not {target}.")
    return target


def target_text(target: int) -> str:
    """Format a durability target, such as "9 nines"."""
    return f"{target} nine{'' if target == 1 else 's'}"


@dataclass(frozen=True, slots=True)
class DomainLayout:
    """The failure domains that are available for a chunk's fragments."""

    domain: Domain
    display_name: str
    """The domain's name in messages. It is "node" if every node has its own zone."""
    n_domains: int
    n_correlated: int
    """The domains that one event can take down: 1, the largest zone's, or 0 if there is only one."""
    has_second_disks: bool
    """Each domain has another disk to rebuild on when one fails."""
    disk_bytes: float
    """The data assumed to be on the largest disk."""
    machines: MachineLayout | None = None
    """None if machine failures are not modeled."""

    def has_spare_disk(self, policy: Policy) -> bool:
        """Return True if a lost fragment can be rebuilt without waiting for a replacement disk."""
        return self.has_second_disks or self.n_domains > policy.n


@dataclass(frozen=True, slots=True)
class LossForecast:
    """Annual loss probabilities according to each model."""

    markov: float  # For a given object. Targets are judged by this.
    aligned: float  # For a given object, by the aligned-window model, which understates it.
    markov_any: float  # For any data at all.
    repair_days: float  # From a disk failure to the end of its repair.


def choose(topology: Topology, target: int, assumptions: Assumptions, disk_class: str = "") -> Policy:
    """Return the policy that meets the target with the least space, then the fewest fragments.

    Only the disks of `disk_class` count for the data, and only those without a class for the journal. Raises
    InvalidRequest with the reason if no policy meets the target.
    """
    check_target(target)
    unlabeled, topology = topology.of_class(""), topology.of_class(disk_class)
    options = [(spread, policy) for spread in _spreads(topology) for policy in _schemes(spread)]
    if not options and topology.domains("disk"):
        raise InvalidRequest(
            "No storage policy survives the loss of the largest zone. Put all nodes of a machine into one "
            "zone with `blockstore node move`, or specify a policy."
        )
    if not options:
        raise InvalidRequest("No disk can accept data. Add a node with `blockstore cluster join`.")
    reaching = [policy for spread, policy in options if _loss(policy, spread, assumptions) <= 10.0**-target]
    if reaching and disk_class:
        reaching = [
            replace(policy, disk_class=disk_class)
            for policy in reaching
            if _journal_reaches(policy.journal_policy(), unlabeled, target, assumptions)
        ]
        if not reaching:
            raise InvalidRequest(
                f"The disks of class {disk_class} can reach {target_text(target)}, but those without a "
                "class, which hold the journal, cannot. Add disks without a class on more nodes."
            )
    if reaching:  # the widest domain comes first, and min() keeps the first of equals
        return min(reaching, key=lambda policy: (policy.n / policy.k, policy.n))
    spread, policy = min(options, key=lambda option: _loss(option[1], option[0], assumptions))
    raise InvalidRequest(_explain_shortfall(policy, spread, target, assumptions))


def _journal_reaches(journal: Policy, topology: Topology, target: int, assumptions: Assumptions) -> bool:
    """Return True if the journal's policy fits the topology and meets the target there."""
    fits = len(topology.domains(journal.domain)) >= journal.n
    return fits and forecast(journal, topology, 1, assumptions).markov <= 10.0**-target


def forecast(policy: Policy, topology: Topology, n_groups: int, assumptions: Assumptions) -> LossForecast:
    """Estimate a policy's loss probabilities on this topology. Without disks, loss is certain.

    The `n_groups` placement groups are assumed to fail independently, which overstates `markov_any`. For a
    policy with a disk class, each figure is that of the data or of the journal, whichever is worse.
    """
    parts = (
        astuple(_forecast_part(part, topology.of_class(part.disk_class), n_groups, assumptions))
        for part in policy_parts(policy)
    )
    return LossForecast(*map(max, zip(*parts, strict=True)))


def _forecast_part(
    policy: Policy, topology: Topology, n_groups: int, assumptions: Assumptions
) -> LossForecast:
    if not topology.domains("disk"):
        return LossForecast(1.0, 1.0, 1.0, assumptions.repair_days(0, has_spare_disk=False))
    spread = _spread(topology, policy.domain, 1)
    days = assumptions.repair_days(spread.disk_bytes, has_spare_disk=spread.has_spare_disk(policy))
    groups_per_disk = max(1.0, n_groups * policy.n / len(topology.domains("disk")))
    in_group = _loss_of(policy, spread, assumptions, spread.disk_bytes / groups_per_disk)
    return LossForecast(
        _loss(policy, spread, assumptions),
        aligned_window(policy.n, policy.m, assumptions.disk_failures_a_year, days),
        -math.expm1(n_groups * math.log1p(-in_group)) if in_group < 1 else 1.0,
        days,
    )


def burst_loss(policy: Policy, topology: Topology, n_groups: int) -> float:
    """Return the probability of a loss if m + 1 failure domains fail simultaneously and permanently.

    This uses the copyset model, where every m + 1 members of a group form a fatal set.
    """
    n_domains, n_failed = len(topology.of_class(policy.disk_class).domains(policy.domain)), policy.m + 1
    if n_domains < policy.n:
        return 1.0
    n_fatal = min(n_groups * math.comb(policy.n, n_failed), math.comb(n_domains, n_failed))
    return copyset_loss(n_domains, n_failed, n_failed, n_fatal)


# --- candidate policies


def _spreads(topology: Topology) -> Iterator[DomainLayout]:
    """Yield the usable failure domains, widest first. Disks are used only if there is a single node."""
    nodes, zones = topology.domains("node"), topology.domains("zone")
    if len(nodes) == 1:
        yield _spread(topology, "disk", 1)
    elif nodes:
        has_zones = len(zones) >= config.TARGET_ZONES_MIN
        if has_zones and not topology.zones_split_machines():
            yield _spread(topology, "zone", 1)
        has_machines = MachineLayout.of(topology, "machine") is not None
        narrower: tuple[Domain, ...] = ("machine", "node") if has_machines else ("node",)
        for domain in narrower:
            largest = max(len({disk.unit(domain) for disk in disks}) for disks in zones.values())
            yield _spread(topology, domain, largest if has_zones else 1)


def _spread(topology: Topology, domain: Domain, n_together: int) -> DomainLayout:
    """Summarize the topology's failure domains of one kind for the durability model."""
    domains = topology.domains(domain)
    is_node = domain == "zone" and len(domains) == len(topology.domains("node"))
    return DomainLayout(
        domain,
        "node" if is_node else domain,
        len(domains),
        n_together if len(domains) > 1 else 0,
        all(len(disks) > 1 for disks in domains.values()),
        assumed_bytes(max(disk.capacity for disks in domains.values() for disk in disks)),
        MachineLayout.of(topology, domain),
    )


def _schemes(spread: DomainLayout) -> Iterator[Policy]:
    """Yield the feasible policies.

    The journal must tolerate as many failures as its volume, so m is limited by `REPLICAS_MAX`.
    """
    for m in range(REPLICAS_MAX):
        for k in range(1, config.TARGET_DATA_SHARDS_MAX + 1 if m else 2):
            policy = Policy(k, m, spread.domain)
            is_read = min(spread.n_correlated, policy.n) <= m
            is_written = spread.n_domains - spread.n_correlated >= policy.min_write
            if policy.n <= spread.n_domains and is_read and is_written and _survives_machine(policy, spread):
                yield policy


def _survives_machine(policy: Policy, spread: DomainLayout) -> bool:
    """Return True if data stays readable and writable without any one machine, where machines are modeled."""
    machines = spread.machines
    return machines is None or (
        max(machines.counts(policy)) <= policy.m and machines.n_domains_left >= policy.min_write
    )


# --- loss estimates


def _loss(policy: Policy, spread: DomainLayout, assumptions: Assumptions) -> float:
    """Return the annual probability of losing a given object."""
    return _loss_of(policy, spread, assumptions, config.CHUNK_BYTES_MAX / policy.k)


def _loss_of(policy: Policy, spread: DomainLayout, assumptions: Assumptions, fragment_bytes: float) -> float:
    """Return the annual probability of losing data that has `fragment_bytes` on each of its disks.

    Repairs are conservatively modeled as serial, because they share disks and links.
    """
    days = assumptions.repair_days(spread.disk_bytes, has_spare_disk=spread.has_spare_disk(policy))
    latent = assumptions.latent(policy.k, min(fragment_bytes, spread.disk_bytes), spread.disk_bytes)
    years = mttdl(
        policy.n, policy.m, assumptions.disk_failures_a_year, DAYS_PER_YEAR / days, "serial", latent
    )
    loss = annual_loss(years)
    if spread.machines is not None:
        loss += (1 - loss) * spread.machines.annual_loss(policy, assumptions, days, latent)
    return loss


def _explain_shortfall(policy: Policy, spread: DomainLayout, target: int, assumptions: Assumptions) -> str:
    """Explain why the target cannot be met. `policy` is the best available one."""
    loss = _loss(policy, spread, assumptions)
    best = target_text(math.floor(nines(loss)))
    counted = f"{spread.n_domains} {spread.display_name}{'' if spread.n_domains == 1 else 's'}"
    if spread.machines is not None and spread.display_name == "node":
        counted += f" on {len(spread.machines.room)} machines"
    days = assumptions.repair_days(spread.disk_bytes, has_spare_disk=spread.has_spare_disk(policy))
    if policy.m == 0:
        failing = f"{100 * assumptions.disk_failures_a_year:.3g} %"
        sentence = (
            f"With {counted} there is no redundancy, and an annual failure rate of {failing} gives {best}"
        )
    elif spread.has_spare_disk(policy):
        sentence = (
            f"With {counted} and {format_days(days)} to rebuild a failed disk, durability is at most {best}"
        )
    else:
        sentence = (
            f"With {counted} and {format_days(days)} to replace and rebuild a failed disk, "
            f"durability is at most {best}"
        )
    return f"{sentence}. {_remedy(spread, target, assumptions)}."


def _remedy(spread: DomainLayout, target: int, assumptions: Assumptions) -> str:
    """Return advice on reaching the target: the number of domains needed, or faster repair."""
    if spread.machines is not None and spread.domain != "zone":  # more nodes on these machines help little
        spread = replace(
            spread,
            domain="machine",
            display_name="machine",
            n_domains=len(spread.machines.room),
            n_correlated=1,
        )
    for n_domains in range(spread.n_domains + 1, config.TARGET_DATA_SHARDS_MAX + REPLICAS_MAX + 1):
        larger = replace(spread, n_domains=n_domains, n_correlated=max(1, spread.n_correlated))
        if spread.machines is not None:
            machines = replace(spread.machines, room=(1,) * n_domains, n_domains_left=n_domains - 1)
            larger = replace(larger, machines=machines)
        if any(_loss(policy, larger, assumptions) <= 10.0**-target for policy in _schemes(larger)):
            return f"Reaching {target_text(target)} requires {n_domains} {spread.display_name}s"
    return (
        f"Reaching {target_text(target)} requires faster repair. Adding {spread.display_name}s is not enough"
    )
