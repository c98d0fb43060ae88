"""The report of a chaos run, as text and as JSON."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Any

from blockstore.ids import MiB
from chaos.run import RoundResult
from chaos.schedule import DESCRIPTIONS, KINDS

GAP_SECONDS_MAX: dict[str, float] = {
    "kill": 3.0,
    "restart": 3.0,
    "power": 3.0,
    "freeze": 5.0,
    "cut": 5.0,
    "pause": 5.0,
    "isolate": 5.0,
}
"""The longest allowed write stall after a single fault on an otherwise idle machine.

In all other cases, the only requirement is that every request succeeds within its 30-second timeout.
"""

VIOLATIONS_SHOWN = 20


@dataclass(frozen=True, slots=True)
class ChaosReport:
    """The results of one or more rounds. The run passed if `problems` is empty."""

    verdicts: tuple[RoundResult, ...]
    skipped: dict[str, str]  # unsupported fault kinds, with the reason
    is_busy: bool = False
    """True if the machine has other load. Write stalls are then reported but not checked."""

    @property
    def problems(self) -> list[str]:
        problems = [
            f"seed {verdict.seed}: {violation}"
            for verdict in self.verdicts
            for violation in verdict.violations
        ]
        for kind, limit in self._gap_limits().items():
            for verdict in self.verdicts:
                longest = verdict.longest_gap(kind)
                if longest > limit:
                    gap = f"no write for {longest:.2f} s after a {kind} ({limit:.0f} promised)"
                    problems.append(f"seed {verdict.seed}: {gap}")
        return problems

    def counts(self) -> Counter[str]:
        return Counter(kind for verdict in self.verdicts for step in verdict.struck for kind in step.kinds)

    def longest_gap(self, kind: str) -> float:
        return max((verdict.longest_gap(kind) for verdict in self.verdicts), default=0.0)

    def longest_gap_together(self) -> float:
        """Return the longest write stall during overlapping faults."""
        return max(
            (step.longest_gap for verdict in self.verdicts for step in verdict.struck if len(step.kinds) > 1),
            default=0.0,
        )

    def total(self, field_name: str) -> int:
        return sum(getattr(verdict, field_name) for verdict in self.verdicts)

    def _gap_limits(self) -> dict[str, float]:
        return {} if self.is_busy else GAP_SECONDS_MAX

    def lines(self) -> list[str]:
        counts = self.counts()
        seconds = sum(verdict.seconds for verdict in self.verdicts)
        lines = ["", f"{'kind':<10} {'count':>5} {'longest gap':>12} {'limit':>9}   description"]
        for kind in KINDS:
            if kind in counts:
                gap, limit = self.longest_gap(kind), self._gap_limits().get(kind)
                lines.append(
                    f"{kind:<10} {counts[kind]:>5} {f'{gap:.2f} s' if gap else '-':>12} "
                    f"{f'< {limit:.0f} s' if limit and gap else '':>9}   {DESCRIPTIONS[kind]}"
                )
        lines += [f"{kind:<10} skipped: {why}" for kind, why in self.skipped.items()]
        if self.longest_gap_together():
            lines.append(f"Longest gap when faults overlapped: {self.longest_gap_together():.2f} s.")
        lines.append(
            f"{counts.total()} faults in {seconds:.0f} s ({len(self.verdicts)} clusters, "
            f"{self.total('n_kills')} processes killed, {self.total('n_flips')} bits flipped)."
        )
        lines.append(
            f"Verified: {self.total('n_writes')} acknowledged writes ({self.total('n_bytes') / MiB:.0f} "
            f"MiB) by {self.total('n_reads')} reads, all objects of {self.total('n_snapshots')} snapshots, "
            "and the listings. The checks were repeated after a restart of all daemons."
        )
        lines.append(
            f"Verified: {self.total('n_device_writes')} numbered writes to two block devices, and "
            f"{self.total('n_device_snapshots')} mutually consistent snapshots of both."
        )
        if counts["damage"]:
            lines.append(f"Damaged: {self.total('n_damaged_files')} fragments of open chunks.")
        if counts["pause"] or counts["isolate"]:
            lines.append(
                f"Verified: the reads that waited for a previous owner after {self.total('n_overwrites')} "
                "overwrites by its successor."
            )
        problems = self.problems
        if not counts and not problems:
            lines.append("No fault was injected, and no node was evicted.")
        lines += [f"VIOLATION: {problem}" for problem in problems[:VIOLATIONS_SHOWN]]
        if len(problems) > VIOLATIONS_SHOWN:
            lines.append(f"… and {len(problems) - VIOLATIONS_SHOWN} more.")
        lines.append("FAILED." if problems else "Nothing was lost, nothing was made up.")
        return lines

    def facts(self, seeds: Sequence[int]) -> dict[str, Any]:
        """Return the report that `--json` prints."""
        return {
            "passed": not self.problems,
            "problems": self.problems,
            "seeds": list(seeds),
            "kinds": {
                kind: {
                    "times": times,
                    "longest_gap_seconds": self.longest_gap(kind),
                    "promised_seconds": self._gap_limits().get(kind),
                }
                for kind, times in sorted(self.counts().items())
            },
            "longest_gap_seconds_overlapping": self.longest_gap_together(),
            "skipped": self.skipped,
            "rounds": [asdict(verdict) for verdict in self.verdicts],
        }
