"""Validation and transactions for the class of a disk. This module performs no I/O."""

from __future__ import annotations

from dataclasses import replace

from msgspec.structs import replace as replace_fields

from blockstore.codec.files.control_record import Transaction
from blockstore.control.state.group_table import n_domains, topology_of
from blockstore.control.state.transaction_builder import TransactionBuilder
from blockstore.control.state.views import Views, counter_key, disk_key
from blockstore.errors import InvalidRequest, NotFound
from blockstore.ids import DiskId, RequestId
from blockstore.placement.policy import Policy, describe_class, normalize_class
from blockstore.placement.topology import Topology


def change_class(views: Views, *, disk: DiskId, name: str, request: RequestId) -> Transaction | None:
    """Build a transaction that sets a disk's class. Return None if the disk already has it.

    Raises:
        InvalidRequest: A policy in use would be left with too few failure domains.
    """
    record = views.disk(disk)
    if record is None:
        raise NotFound(f"disk {disk}", "disk", str(disk))
    disk_class = normalize_class(name)
    if record.disk_class == disk_class:
        return None
    _check_policies_fit(views, disk, disk_class)
    draft = TransactionBuilder(views)
    draft.rely_on(counter_key("volume"))
    for other in views.disks():  # Two concurrent changes must not each count on the other's disk.
        draft.rely_on(disk_key(other.disk))
    draft.put(disk_key(disk), replace_fields(record, disk_class=disk_class))
    return draft.finish(request)


def _check_policies_fit(views: Views, disk: DiskId, disk_class: str) -> None:
    """Raise InvalidRequest if the change takes a failure domain that a volume needs."""
    before = topology_of(views)
    after = Topology(
        replace(entry, disk_class=disk_class) if entry.disk == disk else entry for entry in before.disks
    )
    for text in views.policies_in_use():
        for policy in (Policy.parse(text), Policy.parse(text).journal_policy()):
            n_before = n_domains(before.of_class(policy.disk_class), policy.domain)
            n_after = n_domains(after.of_class(policy.disk_class), policy.domain)
            if n_after < min(policy.n, n_before):
                name = next(volume.name for volume in views.volumes() if volume.policy == text)
                raise InvalidRequest(
                    f"Cannot change the class of disk {disk}: volume {name!r} with storage policy {text} "
                    f"needs disks {describe_class(policy.disk_class)} in {policy.n} different "
                    f"{policy.domain}s, and {n_after} would remain. First add such a disk, or change the "
                    "volume's policy."
                )
