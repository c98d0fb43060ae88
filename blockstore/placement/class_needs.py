"""The disks that volumes need in each class.

A volume whose policy names a class needs two sets of disks: that class for its data, and the disks without a
class for its journal and index. Every report and plan must check both.
"""

from __future__ import annotations

from collections.abc import Iterable

from blockstore.placement.policy import DEFAULT_CLASS, Policy, describe_class


def policy_parts(policy: Policy) -> tuple[Policy, ...]:
    """Return the policy, followed by that of its journal if the journal is on other disks."""
    return (policy, policy.journal_policy()) if policy.disk_class else (policy,)


def required_policies(texts: Iterable[str]) -> tuple[Policy, ...]:
    """Return the distinct parts of the policies with these texts."""
    return tuple(dict.fromkeys(part for text in texts for part in policy_parts(Policy.parse(text))))


def class_name(disk_class: str) -> str:
    """Return the name under which reports list a stored class."""
    return disk_class or DEFAULT_CLASS


def describe_domains(policy: Policy, n_domains: int, *, has_classes: bool) -> str:
    """Format a number of failure domains, such as "3 nodes" or "3 nodes with disks of class hdd"."""
    counted = f"{n_domains} {policy.domain}{'' if n_domains == 1 else 's'}"
    if not has_classes and not policy.disk_class:
        return counted
    return f"{counted}{'' if policy.domain == 'disk' else ' with disks'} {describe_class(policy.disk_class)}"


def add_disk_command(disk_class: str) -> str:
    """Return the command that adds a disk to a stored class."""
    return "blockstore node add-disk" + (f" --class {disk_class}" if disk_class else "")
