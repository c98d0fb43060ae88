"""The cluster topology: disks with their nodes, machines, zones and capacities.

A topology is an immutable view of the control plane state. Equal topologies give equal placement groups on
every machine.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Literal

from blockstore.ids import DiskId, NodeId
from blockstore.placement.policy import Domain

DiskState = Literal["active", "suspect", "leaving", "lost", "gone"]
"""A `suspect` disk had an I/O error but stays in its groups, because one error must not move a whole disk.

A `leaving` disk is being drained: it is readable but joins no new group. A `lost` disk has been offline so
long that its data is rebuilt elsewhere. A `gone` disk holds nothing.
"""


@dataclass(frozen=True, slots=True)
class TopologyDisk:
    disk: DiskId
    node: NodeId
    zone: tuple[str, ...]
    """Outermost first: `("hall-2", "rack-7")`."""
    capacity: int
    """In bytes. The disk's share of the data is proportional to it."""
    state: DiskState = "active"
    machine: str = field(default="", repr=False)
    """The machine's name. If it is empty, the node is a machine of its own.

    It is not in the `repr`, from which every release must compute the same digest (`group_table.py`).
    """
    disk_class: str = field(default="", repr=False)
    """Only policies of this class place data on the disk. Empty if the disk has no class."""

    def unit(self, domain: Domain) -> object:
        """Return a value that is equal for exactly the disks in the same failure domain."""
        if domain == "machine":
            return self.machine or self.node
        return self.disk if domain == "disk" else self.node if domain == "node" else self.zone

    @property
    def takes_data(self) -> bool:
        """Whether the disk is eligible for placement: it has capacity and is active or suspect."""
        return self.capacity > 0 and self.state in ("active", "suspect")


@dataclass(frozen=True, slots=True)
class Topology:
    """The disks of a cluster, sorted by ID."""

    disks: tuple[TopologyDisk, ...]
    has_shared_machines: bool
    """Whether some machine runs several nodes. Nodes that accept no data count too."""

    def __init__(self, disks: Iterable[TopologyDisk]) -> None:
        ordered = tuple(sorted(disks, key=lambda disk: disk.disk))
        assert len({disk.disk for disk in ordered}) == len(ordered), "a disk's id is its own"
        object.__setattr__(self, "disks", ordered)
        machines, nodes = {disk.unit("machine") for disk in ordered}, {disk.node for disk in ordered}
        object.__setattr__(self, "has_shared_machines", len(machines) < len(nodes))

    def classes(self) -> tuple[str, ...]:
        """Return the sorted classes of the disks that are not gone. The empty string stands for no class."""
        return tuple(sorted({disk.disk_class for disk in self.disks if disk.state != "gone"}))

    def of_class(self, disk_class: str) -> Topology:
        """Return the topology of the disks that a policy with this class may use."""
        disks = [disk for disk in self.disks if disk.disk_class == disk_class]
        return self if len(disks) == len(self.disks) else Topology(disks)

    def domains(self, domain: Domain) -> dict[object, tuple[TopologyDisk, ...]]:
        """Return the disks that accept data, grouped by failure domain."""
        by_domain: dict[object, list[TopologyDisk]] = {}
        for disk in self.disks:
            if disk.takes_data:
                by_domain.setdefault(disk.unit(domain), []).append(disk)
        return {unit: tuple(disks) for unit, disks in by_domain.items()}

    def zones_split_machines(self) -> bool:
        """Return True if there are several machines and one of them has nodes in different zones.

        Distinct zones then do not imply distinct machines.
        """
        machines = self.domains("machine").values()
        return len(machines) > 1 and any(len({disk.zone for disk in disks}) > 1 for disks in machines)
