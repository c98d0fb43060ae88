"""A new feature level needs a new release number, and the upgrade tools compare both."""

from __future__ import annotations

import re
from itertools import pairwise

import pytest
from msgspec.structs import replace

from blockstore.admin.diagnosis import check_level
from blockstore.admin.node_info import NodeVitals
from blockstore.admin.upgrade_plan import plan_upgrade
from blockstore.codec.feature_level import LEVEL, LEVEL_MIN, LEVELS, RELEASE_MIN
from blockstore.codec.messages import Vitals
from blockstore.control.health.checks.machines import check_releases
from blockstore.control.health.findings import Finding
from blockstore.ids import NodeId
from blockstore.version import RELEASE
from tests.support.paths import ROOT
from tests.support.sources import LIBRARY
from tests.unit.admin.test_upgrade_plan import status

FIRST_RELEASE_OF_LEVEL = {4: "0.2.0", 5: "0.3.0", 6: "0.4.0", 7: "0.5.0", 8: "0.6.0", 9: "0.7.0"}
"""Add a row for each new level, and never change one. Levels 1 to 3 share 0.2.0 with level 4."""

SAME_RELEASE = dict.fromkeys((1, 2, 3), RELEASE)


def parse_version(release: str) -> tuple[int, ...]:
    return tuple(map(int, release.split(".")))


def test_each_new_level_has_a_new_release_number() -> None:
    """Otherwise pip takes the new build for the installed one and installs nothing."""
    assert list(FIRST_RELEASE_OF_LEVEL) == [*range(4, LEVEL_MIN + 1), *LEVELS]
    assert FIRST_RELEASE_OF_LEVEL[LEVEL_MIN] == RELEASE_MIN
    versions = [parse_version(release) for release in FIRST_RELEASE_OF_LEVEL.values()]
    assert all(earlier < later for earlier, later in pairwise(versions))
    assert parse_version(RELEASE) >= versions[-1]


def test_upgrade_guide_lists_the_current_level() -> None:
    guide = (ROOT / "docs" / "operating" / "upgrade.md").read_text()
    assert f"| {FIRST_RELEASE_OF_LEVEL[LEVEL]} | {LEVEL} |" in guide


@pytest.mark.parametrize(
    ("levels", "old"),
    [
        ((0, 0, 0), (1, 2, 3)),
        ((LEVEL, LEVEL - 1, LEVEL), (2,)),
        ((LEVEL, LEVEL, LEVEL + 1), (1, 2)),
        ((LEVEL, LEVEL, LEVEL), ()),
    ],
)
def test_nodes_of_one_release_are_old_if_their_level_is_lower(
    levels: tuple[int, ...], old: tuple[int, ...]
) -> None:
    plan = plan_upgrade(status("", "", ""), SAME_RELEASE, levels=dict(enumerate(levels, 1)))
    assert (plan.old, plan.next, plan.obstacles) == (old, 2 if old else 0, ())


def test_upgrade_is_not_done_until_the_cluster_has_reached_the_level() -> None:
    behind = replace(status("", "", ""), level=LEVEL - 1)
    assert plan_upgrade(behind, SAME_RELEASE, levels=dict.fromkeys(SAME_RELEASE, LEVEL)).obstacles


@pytest.mark.parametrize(
    ("cluster_level", "node_level", "verdict"),
    [
        (LEVEL, LEVEL, "ok"),
        (LEVEL - 1, 0, "advice"),
        (LEVEL, LEVEL + 1, "advice"),
        (LEVEL + 1, LEVEL + 1, "advice"),
    ],
)
def test_doctor_compares_levels(cluster_level: int, node_level: int, verdict: str) -> None:
    node = NodeVitals(Vitals(NodeId(1), RELEASE, 0.0, "", "3.11", "isa-l", 0, level=node_level), 0.0)
    assert check_level(cluster_level, [node]).verdict == verdict


def test_status_reports_a_lower_level_even_if_that_node_is_down() -> None:
    first, second = NodeId(1), NodeId(2)
    assert not list(check_releases({first: RELEASE, second: RELEASE}, {first: LEVEL, second: LEVEL}))
    for releases in ({first: RELEASE, second: RELEASE}, {first: RELEASE}):
        [fact] = map(Finding.to_fact, check_releases(releases, {first: LEVEL, second: LEVEL - 1}))
        assert (fact.code, fact.severity) == ("releases-differ", "info")
        assert LEVELS[LEVEL] in fact.doing


@pytest.mark.parametrize(("newer_level", "is_waiting"), [(LEVEL, False), (LEVEL + 1, True)])
def test_an_older_leader_reports_features_that_it_does_not_know(newer_level, is_waiting) -> None:
    first, second = NodeId(1), NodeId(2)
    [finding] = check_releases({first: RELEASE, second: "99.0.0"}, {first: LEVEL, second: newer_level})
    assert ("No feature is waiting" not in finding.to_fact().doing) == is_waiting


@pytest.mark.parametrize(("level", "is_compatible"), [(LEVEL_MIN, True), (LEVEL_MIN - 1, False)])
def test_status_calls_only_the_previous_release_compatible(level, is_compatible) -> None:
    [finding] = check_releases({NodeId(1): RELEASE}, {NodeId(1): LEVEL, NodeId(2): level})
    assert ("are compatible" in finding.impact) == is_compatible


def test_levels_of_features_are_defined_in_one_module() -> None:
    definition = re.compile(r"^_?LEVEL_WITH_\w+ ?[:=]", re.MULTILINE)
    assert [path.name for path in LIBRARY if definition.search(path.read_text())] == ["feature_level.py"]
