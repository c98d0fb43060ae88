"""Conversion of a recorded storage policy into a policy request, as needed for restores."""

from __future__ import annotations

import re

from blockstore.placement.policy import (
    DEFAULT_CLASS,
    Policy,
    names_domain,
    without_class,
    without_machine_domain,
)


def pin_stored_domain(stored: str, n_nodes: int) -> str:
    """Return the policy to request so that a new volume is placed as the canonical text `stored` says.

    Canonical text without a domain means nodes, but a request without one may get zones. A store with a
    single node has no choice other than its disks, so the domain stays open there.

    Machines are usually a default, and a restore must not need as many as the original store had. That domain
    stays open too: the request gets the widest one that fits, and nodes are spread over machines anyway.
    """
    if without_machine_domain(stored) != stored:
        return without_machine_domain(stored)
    if not stored or names_domain(stored) or n_nodes < 2:
        return stored
    return f"{stored.removesuffix(')')},domain=node)"


def list_fallback_policies(stored: str) -> list[str]:
    """Return the policies to try, in order, if a store cannot satisfy the canonical text `stored`.

    They lack its failure domain, its disk class, and both. The last, "", stands for the default policy.
    """
    classless = without_class(stored)
    open_domain, open_both = (re.sub(r",\s*domain=\w+", "", text) for text in (stored, classless))
    return [text for text in dict.fromkeys((open_domain, classless, open_both, "")) if text != stored]


def find_class_name(policy: str) -> str:
    """Return the name under which the status reports the disk class of a policy."""
    return Policy.parse(policy).disk_class or DEFAULT_CLASS
