"""Human-readable reports of simulation results."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field

from tests.support.simulation.seed import SeedOutcome

REPLAY = "python -m tests.search.simulation --seed {seed}"
VIOLATIONS_SHOWN_MAX = 10


def show(outcome: SeedOutcome, *, is_space: bool = False) -> str:
    """Format a one-line summary, plus the violations and a replay command if the seed failed."""
    lines = [
        f"seed {outcome.seed}: {outcome.n_faults} faults, {outcome.n_acknowledged} acknowledged, "
        f"{outcome.n_given_up} given up, {outcome.n_reads} reads, {outcome.n_sealed} sealed, "
        f"{outcome.n_exits} ended by themselves, gap {outcome.longest_gap:.1f} s, "
        f"well after {outcome.recovery_seconds:.1f} s, whole after {outcome.repair_seconds:.1f} s, "
        f"{outcome.seconds:.0f} s simulated, "
        f"{outcome.cpu_seconds:.2f} CPU s, trace {outcome.trace_sum:08x} of {outcome.n_events}"
    ]
    if outcome.violations:
        lines += [f"    {violation}" for violation in outcome.violations[:VIOLATIONS_SHOWN_MAX]]
        if len(outcome.violations) > VIOLATIONS_SHOWN_MAX:
            lines.append(f"    and {len(outcome.violations) - VIOLATIONS_SHOWN_MAX} more")
        lines.append(f"    {outcome.description}")
        lines.append(f"    replay: {REPLAY.format(seed=outcome.seed)}{' --space' * is_space}")
    return "\n".join(lines)


@dataclass
class SeedTotals:
    """Totals over many seeds."""

    n_seeds: int = 0
    n_acknowledged: int = 0
    n_checked: int = 0
    cpu_seconds: float = 0.0
    faults: Counter[str] = field(default_factory=Counter[str])
    fault_effects: Counter[str] = field(default_factory=Counter[str])
    seen: Counter[str] = field(default_factory=Counter[str])
    failed: list[int] = field(default_factory=list[int])

    def add(self, outcome: SeedOutcome) -> None:
        self.n_seeds += 1
        self.n_acknowledged += outcome.n_acknowledged
        self.n_checked += outcome.n_checked
        self.cpu_seconds += outcome.cpu_seconds
        self.faults.update(outcome.faults)
        self.fault_effects.update(outcome.fault_effects)
        self.seen.update(outcome.seen)
        if outcome.violations:
            self.failed.append(outcome.seed)

    def summary(self) -> str:
        kinds = ", ".join(f"{n} {kind}" for kind, n in sorted(self.faults.items()))
        mishaps = ", ".join(f"{n:,} {label}" for label, n in self.fault_effects.items())
        seen = ", ".join(f"{n:,} {label}" for label, n in self.seen.items())
        failed = ", ".join(map(str, self.failed)) or "none"
        return (
            f"{self.n_seeds} seeds, {self.n_acknowledged:,} acknowledged, {self.n_checked:,} operations "
            f"checked for linearizability, {self.faults.total():,} faults ({kinds}): {mishaps}; "
            f"looked at: {seen}; {self.cpu_seconds:.1f} CPU seconds; failed: {failed}"
        )
