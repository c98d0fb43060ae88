"""Which requests get the failure domain `zone`, and for which volumes status suggests it."""

from __future__ import annotations

import pytest

from blockstore.admin.stored_policy import pin_stored_domain
from blockstore.control.health.checks.redundancy import check_zones
from blockstore.control.health.findings import Finding
from blockstore.control.state.group_table import choose_policy
from tests.unit.control.cluster_state import ControlStateHarness


def cluster_in(zones: str, n_disks: int = 1) -> ControlStateHarness:
    return ControlStateHarness(len(zones), n_disks, tuple((zone,) for zone in zones))


def test_request_of_an_older_client_keeps_its_meaning() -> None:
    assert choose_policy(cluster_in("aabc").views, "replicated(3)") == "replicated(3)"


@pytest.mark.parametrize(
    ("zones", "stored", "restored"),
    [
        ("aabc", "replicated(3)", "replicated(3)"),
        ("aabc", "ec(2,1)", "ec(2,1)"),
        ("aabc", "ec(2,1,domain=zone)", "ec(2,1,domain=zone)"),
        ("aabc", "ec(2,1,domain=disk)", "ec(2,1,domain=disk)"),
        ("aabc", "", "replicated(3,domain=zone)"),
        ("a", "replicated(3)", "replicated(3,domain=disk)"),
    ],
)
def test_restored_policy(zones: str, stored: str, restored: str) -> None:
    requested = pin_stored_domain(stored, len(zones))
    assert choose_policy(cluster_in(zones, n_disks=3).views, requested, prefer_zones=True) == restored


@pytest.mark.parametrize(
    ("zones", "policy", "is_suggested"),
    [
        ("aabc", "replicated(3)", True),
        ("aabc", "ec(2,1,domain=disk)", True),
        ("aabc", "replicated(3,domain=zone)", False),
        ("aabc", "replicated(1)", False),
        ("aabb", "replicated(3)", False),
        ("abcd", "replicated(3)", False),
    ],
)
def test_zones_are_suggested_only_if_they_are_safer(zones: str, policy: str, is_suggested: bool) -> None:
    cluster = cluster_in(zones)
    cluster.create("photos", policy)
    assert [fact.subject for fact in check_zones(cluster.views)] == (["photos"] if is_suggested else [])


@pytest.mark.parametrize(("kind", "command"), [("bucket", "bucket"), ("block", "block"), ("tree", "fs")])
def test_suggested_command_matches_the_kind(kind: str, command: str) -> None:
    cluster = cluster_in("aabc")
    cluster.create("home", "ec(2,1)", kind=kind)
    [fact] = map(Finding.to_fact, check_zones(cluster.views))
    assert f"`blockstore {command} set-policy home 'ec(2,1,domain=zone)'`" in fact.advice
