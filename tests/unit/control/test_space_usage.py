"""The warnings that follow from the owners' estimates of their space."""

from dataclasses import replace

import pytest

from blockstore.codec.messages import OwnedSpace, SpaceReport
from blockstore.control.health.assessment import assess_health
from blockstore.control.health.space_usage import assess_space
from blockstore.control.liveness import RepeatThrottle
from blockstore.control.state.group_table import parity_of
from blockstore.ids import GiB
from tests.unit.control.test_class_reports import make_cluster, observe, subjects

PERCENT, HDDS = GiB // 100, (4, 5, 6)


@pytest.fixture
def cluster():
    return make_cluster()


@pytest.mark.parametrize(
    ("live", "retained", "reclaimable", "in_buckets", "codes"),
    [
        (74, 0, 16, 74, set()),
        (40, 36, 14, 76, {"usable-share-near"}),
        (64, 0, 26, 0, set()),
        (66, 0, 24, 0, {"usable-share-near"}),
        (68, 0, 22, 34, set()),
        (10, 0, 4, 10, {"disk-nearly-full", "class-nearly-full"}),
    ],
)
def test_warnings_for_disks_that_are_90_percent_used(cluster, live, retained, reclaimable, in_buckets, codes):
    observed = observe(cluster, used=dict.fromkeys(HDDS, 90 * PERCENT))
    sizes = [percent * PERCENT for percent in (live, retained, reclaimable, in_buckets)]
    report = SpaceReport(tuple(OwnedSpace(disk, *sizes) for disk in HDDS), 1)
    observed.reports[1] = replace(observed.reports[1], space=report)
    health = assess_health(cluster.views, observed, parity_of)
    assert {fact.code for fact in health.facts if fact.severity != "info"} == codes


def test_slowed_writes_are_no_warning(cluster):
    observed = observe(cluster)
    observed.reports[2] = replace(observed.reports[2], space=SpaceReport(is_slowed=True))
    health = assess_health(cluster.views, observed, parity_of)
    assert (subjects(health, "writes-slowed"), health.severity) == (["2"], 0)


def test_disk_without_inodes_is_a_warning(cluster):
    observed = observe(cluster, used={1: 500})
    observed.reports[1] = replace(observed.reports[1], space=SpaceReport(without_inodes=(1,)))
    health = assess_health(cluster.views, observed, parity_of)
    assert (subjects(health, "disk-out-of-inodes"), health.severity) == (["1"], 1)


def test_waiting_flatten_is_no_warning(cluster):
    cluster.create("copy", "replicated(3)")
    volume, observed = cluster.views.volume_by_name("copy").volume, observe(cluster)
    observed.reports[2] = replace(observed.reports[2], space=SpaceReport(flatten_waits=((volume, GiB),)))
    facts = assess_health(cluster.views, observed, parity_of).facts
    assert [(fact.subject, fact.severity) for fact in facts if fact.code == "flatten-waiting"] == [
        ("copy", "info")
    ]


def test_bytes_of_unreported_volumes_are_overhead(cluster):
    usage = assess_space(cluster.views, observe(cluster, used={1: 500}))[0]
    assert (usage.overhead_bytes, usage.reclaimable_bytes, usage.is_complete) == (500, 0, False)


def test_unchanged_report_is_rarely_repeated():
    throttle = RepeatThrottle()
    assert [now for now in range(40) if throttle.should_send("same", now)] == [0, 1, 2, 3, 30, 31, 32, 33]
    assert throttle.should_send("changed", 40)
