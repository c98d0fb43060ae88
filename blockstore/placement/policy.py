"""Storage policies: a redundancy scheme, a failure domain and a disk class.

A policy is written `replicated(3)`, `ec(4,2)` or `ec(4,2,domain=zone)`. No two fragments of a chunk share a
failure domain. The canonical text identifies the policy in the control plane and in volume records.

`ec(4,2,class=hdd)` uses only disks of that class. A policy without a class uses only disks without one.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import Literal, cast, get_args

from blockstore.errors import InvalidRequest

Domain = Literal["disk", "node", "machine", "zone"]
"""`zone` means a node's full zone path, down to the innermost level."""

REPLICAS_MAX = 7
"""Durability never requires more, and each replica increases the write fan-out."""
SHARDS_MAX = 32
"""The limit on k + m. It covers the wide codes used in practice, and a read needs k nodes."""

DEFAULT_CLASS = "default"
"""What operators call the disks without a class. Records and policies store it as the empty string."""

_CLASS = re.compile(r"[a-z][a-z0-9_-]{0,31}")
_FORM = re.compile(
    r"(replicated|ec)\(([0-9]{1,3})(?:[,+]([0-9]{1,3}))?(?:,class=([^,()]+))?"
    r"(?:,domain=(disk|node|machine|zone))?(?:,class=([^,()]+))?\)"
)
_HOW = (
    "use a form such as replicated(3), ec(4,2), ec(4,2,domain=zone) or ec(4,2,class=hdd); the domain is "
    "disk, node, machine or zone"
)


@dataclass(frozen=True, slots=True)
class Policy:
    """`k` data shards (1 for replicas) and `m` further fragments, in `k + m` distinct failure domains."""

    k: int
    m: int
    domain: Domain = "node"
    disk_class: str = field(default="", repr=False)
    """The class of the disks that hold the data. Empty for the disks without a class."""

    def __post_init__(self) -> None:
        if self.k == 1 and not 0 <= self.m < REPLICAS_MAX:
            raise InvalidRequest(
                f"replicated({self.m + 1}) is not valid: the number of replicas must be 1 to {REPLICAS_MAX}."
            )
        if self.k != 1 and not (self.k >= 2 and self.m >= 1 and self.n <= SHARDS_MAX):
            raise InvalidRequest(
                f"ec({self.k},{self.m}) is not valid: erasure coding needs at least 2 data fragments and 1 "
                f"parity fragment, and at most {SHARDS_MAX} fragments in total."
            )

    @classmethod
    def parse(cls, text: str) -> Policy:
        """Parse a policy, ignoring spaces and case. Raises InvalidRequest."""
        match = _FORM.fullmatch("".join(text.split()).lower())
        if match is None or (match[4] and match[6]):
            raise InvalidRequest(f"{text[:80]!r} is not a storage policy: {_HOW}.")
        scheme, first, second, class_before, domain, class_after = match.groups()
        disk_class = normalize_class(class_before or class_after or "")
        failure_domain = cast("Domain", domain or "node")
        if scheme == "replicated" and second is None:
            return cls(1, int(first) - 1, failure_domain, disk_class)
        if scheme == "ec" and second is not None:
            if int(first) < 2:
                raise InvalidRequest(
                    f"{text} has only one data fragment, which is replication. Use "
                    f"replicated({int(second) + 1})."
                )
            return cls(int(first), int(second), failure_domain, disk_class)
        raise InvalidRequest(f"{text[:80]!r} has the wrong number of parameters: {_HOW}.")

    @property
    def text(self) -> str:
        """The canonical string form, such as "replicated(3)" or "ec(4,2,domain=disk)"."""
        scheme = f"replicated({self.n}" if self.is_replicated else f"ec({self.k},{self.m}"
        domain = "" if self.domain == "node" else f",domain={self.domain}"
        return f"{scheme}{domain},class={self.disk_class})" if self.disk_class else f"{scheme}{domain})"

    def __str__(self) -> str:
        return self.text

    @property
    def n(self) -> int:
        """The number of fragments per chunk."""
        return self.k + self.m

    @property
    def is_replicated(self) -> bool:
        """Whether the policy stores full copies rather than erasure-coded fragments."""
        return self.k == 1

    @property
    def min_write(self) -> int:
        """The fewest members a chunk's write set may have when it is opened (invariant 1)."""
        return max(1, self.n - 1) if self.is_replicated else self.k + 1

    def journal_policy(self) -> Policy:
        """Return the replicated policy for the journal, which tolerates as many failures as this policy.

        The journal and the index always stay on the disks without a class.
        """
        if self.is_replicated and not self.disk_class:
            return self
        return Policy(1, min(self.m, REPLICAS_MAX - 1), self.domain)

    def with_domain(self, domain: Domain) -> Policy:
        """Return the same scheme with another failure domain, such as disks in a single-node store."""
        return Policy(self.k, self.m, domain, self.disk_class)


def normalize_class(name: str) -> str:
    """Return a disk class as it is stored: in lower case, and empty for `default`. Raises InvalidRequest."""
    if name and not _CLASS.fullmatch(name.lower()):
        raise InvalidRequest(
            f"{name[:80]!r} is not a valid disk class. Use up to 32 letters, digits, '_' and '-', and start "
            "with a letter."
        )
    return "" if name.lower() == DEFAULT_CLASS else name.lower()


def describe_class(disk_class: str) -> str:
    """Return a phrase that follows "disks", such as "of class hdd"."""
    return f"of class {disk_class}" if disk_class else "without a class"


def without_class(canonical: str) -> str:
    """Return a canonical text for the same scheme on the disks without a class."""
    return re.sub(r",class=[^,()]+", "", canonical)


def without_machine_domain(canonical: str) -> str:
    """Return a canonical text in which machines have become nodes."""
    return canonical.replace(",domain=machine", "")


def names_domain(text: str) -> bool:
    """Return True if a policy text names its failure domain."""
    return "domain=" in "".join(text.split()).lower()


assert get_args(Domain) == ("disk", "node", "machine", "zone"), "the pattern above names them too"
