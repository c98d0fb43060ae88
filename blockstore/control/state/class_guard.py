"""The rule that a drain or removal leaves usable disks in every class that is needed.

Data never moves to another class by itself, so the drain of the last disks of a class could not end, and
the volumes of that class could not be written. A class that no volume uses may disappear. The disks without a
class are always needed, because they hold every journal.
"""

from __future__ import annotations

from collections.abc import Collection

from blockstore.codec.files.control_record import DiskRecord
from blockstore.control.state.views import Views
from blockstore.errors import InvalidRequest
from blockstore.ids import DiskId
from blockstore.placement.policy import Policy, describe_class


def has_classes(views: Views) -> bool:
    """Return True if some disk has a class."""
    return any(disk.disk_class for disk in views.disks())


def is_usable(disk: DiskRecord) -> bool:
    """Return True if the disk's record allows new data on it."""
    return disk.state == "active" and not disk.missing


def check_classes_remain(views: Views, leaving: Collection[DiskId], subject: str) -> None:
    """Raise InvalidRequest if `leaving` includes the last usable disks of a class that is needed.

    `subject` names what leaves, such as "node 3".
    """
    if not has_classes(views):
        return
    usable = [disk for disk in views.disks() if is_usable(disk)]
    remaining = {disk.disk_class for disk in usable if disk.disk not in leaving}
    needed = {"", *(Policy.parse(text).disk_class for text in views.policies_in_use())}
    for disk_class in sorted(needed.intersection(disk.disk_class for disk in usable) - remaining):
        reason = (
            "Add disks of that class first, or move its volumes to another class with `set-policy`."
            if disk_class
            else "Journals and indexes need such disks, so add some first."
        )
        raise InvalidRequest(
            f"Without {subject}, no usable disk {describe_class(disk_class)} would remain. {reason}"
        )
