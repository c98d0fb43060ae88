"""The formulas against published figures, and where their edges are."""

from __future__ import annotations

import json
import math
from collections.abc import Callable
from fractions import Fraction
from pathlib import Path
from random import Random
from typing import Any

import pytest

from blockstore.errors import InvalidRequest
from blockstore.placement.durability import (
    Repair,
    aligned_window,
    annual_loss,
    copyset_loss,
    mttdl,
    nines,
    unreadable,
)
from tests.support.simulator.mttdl import simulate_mttdl

VECTORS: dict[str, Any] = json.loads((Path(__file__).parent / "durability_vectors.json").read_text())


@pytest.mark.parametrize("vector", VECTORS["aligned_window"])
def test_aligned_windows_give_the_published_figures(vector: dict[str, Any]) -> None:
    result = aligned_window(vector["n"], vector["losses_tolerated"], vector["afr"], vector["repair_days"])
    assert result == pytest.approx(vector["annual_loss"], rel=vector["tolerance"])


@pytest.mark.parametrize("vector", VECTORS["birth_death_mttdl_years"])
def test_the_markov_chain_gives_the_known_figures_and_so_does_the_simulation(vector: dict[str, Any]) -> None:
    chain = (vector["n"], vector["m"], vector["failure_rate"], vector["repair_rate"], vector["repair"])
    result = mttdl(*chain)
    assert result == pytest.approx(vector["mttdl"], rel=vector["tolerance"])
    assert simulate_mttdl(*chain, Random(1), runs=400).agrees_with(result)


@pytest.mark.parametrize("vector", VECTORS["copysets"])
def test_copysets_give_the_published_figures(vector: dict[str, Any]) -> None:
    result = copyset_loss(vector["nodes"], vector["failed"], vector["replicas"], vector["copysets"])
    assert result == pytest.approx(vector["p_loss"], rel=vector["tolerance"])


@pytest.mark.parametrize("vector", VECTORS["latent_errors"])
def test_latent_errors_give_the_known_figures(vector: dict[str, Any]) -> None:
    result = unreadable(vector["bytes"], vector["errors_per_bit"])
    assert result == pytest.approx(vector["p_unreadable"], rel=vector["tolerance"])


# --- the chain


def exact_mttdl(n: int, m: int, failure: Fraction, repair: Fraction, mode: Repair) -> Fraction:
    """Evaluate the textbook formula with exact fractions."""
    total = Fraction(0)
    for i in range(m + 1):
        for j in range(i + 1):
            term = 1 / ((n - j) * failure)
            for step in range(j + 1, i + 1):
                term *= (step if mode == "parallel" else 1) * repair / ((n - step) * failure)
            total += term
    return total


@pytest.mark.parametrize("repair", ["parallel", "serial"])
@pytest.mark.parametrize(("failure", "mends"), [(1e6, 1e6), (1e-6, 1e6), (1e6, 1e-6), (0.02, 52.0)])
def test_extreme_rates_lose_no_digits(repair: Repair, failure: float, mends: float) -> None:
    for n, m in ((20, 10), (20, 19), (20, 0), (1, 0)):
        exact = exact_mttdl(n, m, Fraction(failure), Fraction(mends), repair)
        assert mttdl(n, m, failure, mends, repair) == pytest.approx(float(exact), rel=1e-12)


def test_mttdl_without_redundancy() -> None:
    assert mttdl(4, 0, 0.5, 1e9, "serial") == 0.5
    assert mttdl(4, 0, 0.5, 0.0, "parallel", latent=1.0) == 0.5


def test_mttdl_without_repair() -> None:
    assert mttdl(3, 2, 1.0, 0.0, "parallel") == pytest.approx(1 / 3 + 1 / 2 + 1)


def test_what_never_fails_is_never_lost() -> None:
    assert mttdl(3, 1, 0.0, 1.0, "serial") == math.inf
    assert annual_loss(math.inf) == aligned_window(3, 1, 0.0, 1.0) == unreadable(10**15, 0.0) == 0.0
    assert nines(0.0) == math.inf
    assert mttdl(20, 19, 1e-300, 1e300, "parallel") == math.inf  # beyond the largest float, and no error


def test_a_latent_error_ends_the_chain_one_failure_early() -> None:
    assert mttdl(4, 2, 1.0, 9.0, "serial", latent=1.0) == pytest.approx(mttdl(4, 1, 1.0, 9.0, "serial"))
    for latent in (0.01, 0.5):
        result = mttdl(5, 2, 1.0, 4.0, "serial", latent)
        assert simulate_mttdl(5, 2, 1.0, 4.0, "serial", Random(2), latent=latent).agrees_with(result)


def test_nines_and_chances() -> None:
    assert nines(1e-9) == pytest.approx(9)
    assert (nines(1.0), annual_loss(0.0)) == (0.0, 1.0)
    assert annual_loss(1e12) == pytest.approx(1e-12, rel=1e-9)


# --- windows


def test_aligned_windows_understate_by_documented_factor() -> None:
    """By m + 1 against parallel repair, by (m + 1)! against serial."""
    n, m, afr, days = 8, 3, 0.01, 1.0
    window = aligned_window(n, m, afr, days)
    by_chain = {mode: annual_loss(mttdl(n, m, afr, 365 / days, mode)) for mode in ("parallel", "serial")}
    assert by_chain["parallel"] / window == pytest.approx(m + 1, rel=0.01)
    assert by_chain["serial"] / window == pytest.approx(math.factorial(m + 1), rel=0.01)


def test_windows_are_exact_at_extreme_probabilities() -> None:
    tiny = aligned_window(20, 10, 0.02, 1e-6)
    chance = 0.02 * 1e-6 / 365
    assert tiny == pytest.approx(math.comb(20, 11) * chance**11 * 365e6, rel=1e-8)
    assert aligned_window(20, 10, 1e6, 1.0) == 1.0
    assert aligned_window(20, 0, 0.02, 3.0) == pytest.approx(1 - math.exp(-0.4), rel=1e-12)
    assert 0 < aligned_window(3_000, 5, 0.02, 3.0) < 1  # binomials above the largest float


# --- bursts


def test_the_nine_nodes_of_the_copysets_paper() -> None:
    """Three of nine fail: each of the 84 triples is as likely, so 54 copysets are 0.64, and 6 are 0.07."""
    assert copyset_loss(9, 3, 3, 54) == pytest.approx(54 / 84)
    assert copyset_loss(9, 3, 3, 6) == pytest.approx(6 / 84)


def test_copysets_are_drawn_without_replacement() -> None:
    possible, deadly = math.comb(30, 3), math.comb(8, 3)
    missed = Fraction(math.comb(possible - deadly, 100), math.comb(possible, 100))
    assert copyset_loss(30, 8, 3, 100) == pytest.approx(float(1 - missed), rel=1e-12)


def test_many_copysets_are_summed_in_steps() -> None:
    possible, deadly, n_copysets = math.comb(2_000, 2), math.comb(120, 2), 5_000
    missed = math.fsum(math.log1p(-deadly / (possible - number)) for number in range(n_copysets))
    assert copyset_loss(2_000, 120, 2, n_copysets) == pytest.approx(-math.expm1(missed), rel=1e-9)


def test_copyset_loss_edge_cases() -> None:
    assert copyset_loss(100, 2, 3, 1_000) == 0.0  # too few to take all replicas of anything
    assert copyset_loss(100, 50, 3, 0) == 0.0
    assert copyset_loss(10, 3, 3, 120) == 1.0  # every triple is a copyset
    assert copyset_loss(10, 10, 3, 1) == 1.0
    assert copyset_loss(10, 4, 1, 10) == 1.0


# --- invalid arguments


@pytest.mark.parametrize(
    "ask",
    [
        lambda: aligned_window(0, 0, 0.1, 1),
        lambda: aligned_window(3, 3, 0.1, 1),
        lambda: aligned_window(3, -1, 0.1, 1),
        lambda: aligned_window(3, 1, -0.1, 1),
        lambda: aligned_window(3, 1, math.nan, 1),
        lambda: aligned_window(3, 1, 0.1, 0),
        lambda: aligned_window(3, 1, 0.1, math.inf),
        lambda: mttdl(2, 2, 1, 1, "serial"),
        lambda: mttdl(2, 1, math.inf, 1, "serial"),
        lambda: mttdl(2, 1, 1, -1, "serial"),
        lambda: mttdl(2, 1, 1, 1, "sideways"),  # type: ignore[arg-type]
        lambda: mttdl(2, 1, 1, 1, "serial", 1.5),
        lambda: copyset_loss(2, 1, 3, 1),
        lambda: copyset_loss(5, 6, 3, 1),
        lambda: copyset_loss(5, -1, 3, 1),
        lambda: copyset_loss(5, 3, 0, 1),
        lambda: copyset_loss(5, 3, 3, 11),
        lambda: unreadable(-1, 0.1),
        lambda: unreadable(1, 1.1),
        lambda: simulate_mttdl(2, 1, 0, 1, "serial", Random(1)),
        lambda: simulate_mttdl(2, 1, 1, 1, "serial", Random(1), runs=1),
    ],
)
def test_invalid_arguments_are_refused(ask: Callable[[], object]) -> None:
    with pytest.raises(InvalidRequest, match=r"^[A-Z0-9].*\.$"):
        ask()
