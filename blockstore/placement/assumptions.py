"""The durability model's assumptions about disk failures and repair.

These are the only defaults, and docs/design/durability.md lists them. Each is conservative, so that a target
that is met in the model is also met in practice.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from blockstore import config
from blockstore.errors import InvalidRequest
from blockstore.ids import MiB
from blockstore.placement.durability import DAYS_PER_YEAR, check_amount, check_share, unreadable

SECONDS_PER_DAY = 86_400.0


@dataclass(frozen=True, slots=True)
class Assumptions:
    disk_failures_a_year: float = 0.02
    """The annual failure rate.

    Backblaze reports 1.4 to 1.7 % across about 200,000 disks, and much more for some models.
    """

    repair_bytes_per_second: float = 32 * MiB
    """The rebuild speed for one lost disk: a fifth of a hard disk's write speed, since clients have priority.

    Use a measured speed where available.
    """

    notice_hours: float = 1.0
    """The delay from a failure to the start of repair. A restarting node must not trigger a repair."""

    replacement_days: float = 7.0
    """The time to install a replacement disk when there is no other disk to rebuild on."""

    scrub_days: float = 30.0
    """The period in which all data is read once to detect bit rot."""

    bad_spots_a_year: float = 0.1
    """Latent sector errors per disk and year.

    Over 32 months, 3.45 % of 1.5 million disks had some (Bairavasundaram et al., SIGMETRICS 2007), or 1.3 % a
    year. The default is eight times that, because large disks did worse and errors cluster.
    """

    errors_per_bit: float = 1e-14
    """The unrecoverable read error rate: the worse of the two figures common in data sheets."""

    machine_failures_a_year: float = 0.005
    """The annual rate at which a machine is lost for good with all its disks (`target.py`).

    This is a guess, not a measurement. Most failed machines return, or their disks can be moved.
    """

    def __post_init__(self) -> None:
        check_amount("The annual failure rate", self.disk_failures_a_year)
        check_amount("The annual failure rate of machines", self.machine_failures_a_year)
        check_amount("The rate of bad sectors", self.bad_spots_a_year)
        check_share("The bit error rate", self.errors_per_bit)
        if not 0 < self.repair_bytes_per_second < math.inf:
            raise InvalidRequest(
                f"The repair speed must be positive and finite, not {self.repair_bytes_per_second} bytes "
                "per second."
            )
        if not 0 < self.notice_hours < math.inf:
            raise InvalidRequest("The time to detect a failure must be positive and finite.")
        check_amount("The disk replacement time", self.replacement_days)
        check_amount("The scrub period", self.scrub_days)

    def repair_days(self, disk_bytes: float, *, has_spare_disk: bool) -> float:
        """Return the days from a disk's failure until its data is fully redundant again."""
        rebuilding = disk_bytes / self.repair_bytes_per_second / SECONDS_PER_DAY
        return self.notice_hours / 24 + (0.0 if has_spare_disk else self.replacement_days) + rebuilding

    def latent(self, n_needed: int, fragment_bytes: float, disk_bytes: float) -> float:
        """Return the probability that one of `n_needed` fragments is not fully readable.

        This covers sector errors since the last scrub, on average half a period ago, and errors during the
        read.
        """
        on_disk = self.bad_spots_a_year * self.scrub_days / 2 / DAYS_PER_YEAR
        bad_sectors = n_needed * on_disk * min(1.0, fragment_bytes / disk_bytes)
        read_error = unreadable(n_needed * fragment_bytes, self.errors_per_bit)
        return read_error + (1 - read_error) * -math.expm1(-bad_sectors)


DEFAULT_ASSUMPTIONS = Assumptions()
"""The default assumptions."""


def assumed_bytes(capacity: int) -> float:
    """Return the data assumed to be on a disk: the level at which the status asks for more disks.

    A target must still be met at that level.
    """
    return config.DISK_NEARLY_FULL * capacity
