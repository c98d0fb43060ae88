"""A whole year of hourly snapshots and daily expiry on a mirrored bucket."""

from __future__ import annotations

from tests.extended.processes.test_mirrored_year import days, run_unattended, sites

__all__ = ["days", "sites"]


async def test_a_year_leaves_the_mirror_bounded(sites, days) -> None:
    await run_unattended(sites, days, 365)
