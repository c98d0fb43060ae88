"""Health codes, the findings that checks make of them, and the order of findings by urgency.

A code is declared once, beside its check. Code decides on these values, and `Finding.to_fact` produces the
released form last.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum, auto
from typing import Literal

from blockstore.codec.messages import Fact

Severity = Literal["info", "warning", "danger"]
SEVERITIES = {"info": 0, "warning": 1, "danger": 2}


class Concern(IntEnum):
    """What a finding is about, the most urgent last. It orders findings of equal severity.

    Failed hardware outranks its effects on writes and redundancy, because its remedy also cures those.
    """

    UPKEEP = auto()
    SPEED = auto()
    BACKUPS = auto()
    SPACE = auto()
    QUORUM = auto()
    REDUNDANCY = auto()
    WRITES = auto()
    NETWORK = auto()
    DISKS = auto()
    NODES = auto()
    READS = auto()
    LOSS = auto()
    CLUSTER = auto()


@dataclass(frozen=True, slots=True)
class HealthCode:
    """A health code, and how its findings appear in the summary. A check may adapt a copy to one finding."""

    name: str
    subject: Literal[
        "", "node", "machine", "link", "disk", "class", "volume", "policy", "pattern", "credential"
    ]
    concern: Concern
    headline: str | None = None
    """A short form of `Finding.what`, with {} for the subject. Empty if the state of the data covers it."""
    remedy: str | None = None
    """A short form of `Finding.action`. Empty if the action is only needed when the finding persists."""
    blocks_reads: bool = False
    """Whether some data may be unreadable although enough fragments exist."""

    def finding(
        self,
        subject: int | str = "",
        *,
        severity: Severity,
        what: str,
        since: float = 0.0,
        impact: str,
        recovery: str,
        action: str | None,
    ) -> Finding:
        """Create a finding. `recovery` is what the cluster does, and `action` what the operator should do."""
        return Finding(self, str(subject), severity, what, since, impact, recovery, action)


@dataclass(frozen=True, slots=True)
class Finding:
    code: HealthCode
    subject: str
    severity: Severity
    what: str
    since: float
    impact: str
    recovery: str
    action: str | None

    @property
    def headline(self) -> str:
        """The problem as the summary states it, or "". Mere information appears only with a short form."""
        if self.code.headline is not None:
            return self.code.headline.format(self.subject)
        return "" if self.severity == "info" else self.what

    @property
    def remedy(self) -> str:
        """The action as the summary states it, or "" if none is required."""
        if self.action is None or self.severity == "info":
            return ""
        return self.action if self.code.remedy is None else self.code.remedy

    def sort_key(self) -> tuple[int, int, str, bool, int, str, str]:
        """Sort the worst finding first, and break ties without regard to the order of the checks."""
        code, subject = self.code, self.subject
        return (
            -SEVERITIES[self.severity],
            -code.concern,
            code.name,
            not subject,
            len(subject),
            subject,
            self.what,
        )

    def to_fact(self) -> Fact:
        """Convert the finding to its form on the wire and in the API."""
        advice = "None." if self.action is None else self.action
        return Fact(
            self.code.name,
            self.severity,
            self.what,
            self.since,
            self.impact,
            self.recovery,
            advice,
            self.subject,
        )


def severity_at(margin: int | None) -> Severity:
    """Return the severity of a failure after which the data survives `margin` more. None means unknown."""
    return "danger" if margin is not None and margin < 1 else "warning"
