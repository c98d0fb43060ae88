"""The hardware and the schedule of an endurance run."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from blockstore.placement.policy import Policy

REPLICATED, CODED = "replicated(3)", "ec(2,1)"
VOLUMES = {
    "database": ("block", REPLICATED),
    "checkpoints": ("tree", CODED),
    "samples": ("bucket", CODED),
    "documents": ("bucket", REPLICATED),
    "queue": ("bucket", REPLICATED),
    "logs": ("bucket", CODED),
    "media": ("bucket", REPLICATED),
    "archive": ("bucket", CODED),
}
"""The kind and the policy of each volume. Its user has the same name."""
BULK_VOLUMES = ("media", "archive")
"""The volumes that grow and shrink to keep the store at its usable share."""
PROTECTED_VOLUMES = ("database", "checkpoints", "documents")
"""The volumes with scheduled snapshots and backups."""


class HostSpec(NamedTuple):
    file_system: str
    relative_size: float


HOSTS = {
    1: HostSpec("ext4", 1.0),
    2: HostSpec("xfs", 1.1),
    3: HostSpec("ext4", 1.15),
    4: HostSpec("xfs", 1.4),
    5: HostSpec("ext4", 1.25),
    6: HostSpec("xfs", 1.05),
}
FIRST_HOSTS, REPLACEMENT_HOST, ADDED_HOST = (1, 2, 3, 4), 5, 6


@dataclass(frozen=True, slots=True)
class EnduranceProfile:
    minutes: float = 60.0
    disk_mib: int = 2048  # The size of the smallest disk.
    link_mbits: int = 100
    disk_iops: int = 300  # This limit and the next apply to reads and to writes separately.
    disk_mib_per_second: int = 20
    memory_mib: int = 768  # It includes the page cache.
    turns: float = 3.0  # How many times the users must overwrite the live data.
    pace_margin: float = 1.3  # They aim at this multiple, because faults and growth take part of the time.
    day_seconds: float = 150.0  # See `launcher.py`.
    fault_seconds: float = 120.0
    is_encrypted: bool = False

    @property
    def seconds(self) -> float:
        return self.minutes * 60


SHORT = EnduranceProfile(
    minutes=3,
    disk_mib=768,
    link_mbits=400,
    disk_iops=1500,
    disk_mib_per_second=80,
    turns=0.25,
    pace_margin=2.2,
    day_seconds=30,
    fault_seconds=30,
)


def find_overhead(volume: str) -> float:
    """Return the disk space that a byte of the volume takes."""
    policy = Policy.parse(VOLUMES[volume][1])
    return policy.n / policy.k
