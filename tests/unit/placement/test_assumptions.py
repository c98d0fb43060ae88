"""Repair time and latent error probability, with figures that can be checked by hand."""

from __future__ import annotations

import pytest

from blockstore import config
from blockstore.ids import TiB
from blockstore.placement.assumptions import Assumptions, assumed_bytes

ASSUMPTIONS = Assumptions(
    repair_bytes_per_second=1e6, notice_hours=6.0, replacement_days=7.0, scrub_days=73.0,
    bad_spots_a_year=0.1, errors_per_bit=0.0,
)  # fmt: skip


def test_repair_time_sums_detection_replacement_and_copy() -> None:
    bytes_a_day = 86_400 * 1e6
    assert ASSUMPTIONS.repair_days(2 * bytes_a_day, has_spare_disk=True) == pytest.approx(0.25 + 2)
    assert ASSUMPTIONS.repair_days(2 * bytes_a_day, has_spare_disk=False) == pytest.approx(0.25 + 7 + 2)
    assert ASSUMPTIONS.repair_days(0, has_spare_disk=True) == 0.25


def test_latent_errors_scale_with_fragment_size() -> None:
    """A tenth of a year between scrubs, so a two-hundredth of a spot on each disk."""
    intact = ASSUMPTIONS.latent(1, TiB, TiB)
    assert intact == pytest.approx(0.1 * 0.1, rel=0.01)
    assert ASSUMPTIONS.latent(1, TiB / 10, TiB) == pytest.approx(intact / 10, rel=0.01)
    assert ASSUMPTIONS.latent(4, TiB / 10, TiB) == pytest.approx(4 * intact / 10, rel=0.02)
    assert ASSUMPTIONS.latent(1, 5 * TiB, TiB) == intact


def test_read_errors_add_to_latent_errors() -> None:
    reading = Assumptions(bad_spots_a_year=0.0, errors_per_bit=1e-14)
    both = Assumptions(bad_spots_a_year=ASSUMPTIONS.bad_spots_a_year, scrub_days=73.0, errors_per_bit=1e-14)
    n_bits = 8 * 2 * TiB
    assert reading.latent(2, TiB, TiB) == pytest.approx(1 - (1 - 1e-14) ** n_bits, rel=0.05)
    first, second = reading.latent(2, TiB, TiB), ASSUMPTIONS.latent(2, TiB, TiB)
    assert both.latent(2, TiB, TiB) == pytest.approx(1 - (1 - first) * (1 - second))


def test_disk_is_assumed_nearly_full() -> None:
    assert assumed_bytes(1_000) == 1_000 * config.DISK_NEARLY_FULL < 1_000
