"""Health warnings, schedules and backups on the web UI's overview page."""

from __future__ import annotations

import json
import re
from datetime import UTC, datetime

import pytest

from blockstore.codec.messages import (
    BackupOutcome,
    BackupScheduleView,
    BackupView,
    ClassStatus,
    Fact,
    MirrorReport,
    MirrorView,
    NodeStatus,
    ScheduleView,
    Status,
)
from blockstore.errors import Unavailable
from blockstore.gateway.objects.bucket_settings import BucketSettingsCache
from blockstore.gateway.objects.buckets import BucketCache
from blockstore.gateway.objects.public_access import POLICY_SETTING, PublicAccess
from blockstore.gateway.web.hidden_trees import hide_trees
from blockstore.gateway.web.layout import render_page, shown
from blockstore.gateway.web.overview_page import Overview, OverviewStats, overview_page
from blockstore.ids import GiB
from tests.support.web.harness import PUBLIC

NOW = datetime(2026, 3, 4, 12, 30, tzinfo=UTC).timestamp()
HOUR = 3_600


def render_overview_text(
    *,
    schedules=(),
    backups=(),
    figures=None,
    nodes=(),
    facts=(),
    versions=(),
    severity=0,
    classes=(),
    outcomes=(),
) -> str:
    status = Status(
        "c",
        1,
        1,
        1,
        nodes,
        (),
        facts,
        "All data is readable.",
        severity,
        backups=versions,
        classes=classes,
        backup_outcomes=outcomes,
    )
    page = overview_page(Overview(status, schedules, backups, figures or {}), NOW)
    main = render_page(page, None, NOW).decode().partition('<main id="main">')[2].partition("</main>")[0]
    return " ".join(re.sub("<[^>]*>", " ", main).split())


def test_errors_about_hidden_trees_are_withheld():
    report = MirrorReport(NOW, "mirror", error="SECRET")
    checks = (
        Fact("mirror-diverged", "warning", "Snapshot 'SECRET' of volume 'home'", 0.0, "", "", "SECRET"),
        Fact("backup-failed", "warning", "It failed: SECRET", 0.0, "", "", ""),
        Fact("node-down", "warning", "Node 3 is down.", 0.0, "", "", "", subject="3"),
    )
    status = Status(
        "c", 1, 1, 1, (), (), checks, checks[0].what, 1,
        mirrors=(MirrorView("home", 1, "tree", "berlin", "home", 10.0, 0.0, report, HOUR),),
        backup_outcomes=(BackupOutcome("/backups", "", "failed", "SECRET", NOW, 0.0, False),),
    )  # fmt: skip
    page = render_page(overview_page(hide_trees(Overview(status, (), (), {}), {"home"}), NOW), None, NOW)
    assert b"SECRET" not in page
    assert b"Node 3 is down." in page
    assert b"backup-failed" in page


def test_a_mirror_is_shown_with_its_lag_and_error():
    report = MirrorReport(NOW, "mirror", pending_bytes=GiB, bytes_per_second=1024, error="<b> is full.")
    mirror = MirrorView("photos", 1, "bucket", "berlin", "pictures", 10.0, 0.0, report, 2 * HOUR)
    check = Fact("mirror-late", "warning", "It is late.", 0.0, "", "", "", subject="photos")
    status = Status("c", 1, 1, 1, (), (), (check,), "", 1, mirrors=(mirror,))
    page = render_page(overview_page(Overview(status, (), (), {}), NOW), None, NOW).decode()
    card = " ".join(re.sub("<[^>]*>", " ", page).split()).partition("Mirrors")[2]
    for part in ("photos mirror late", "pictures at berlin", "Lag: 2", "1.0 GiB", "&lt;b&gt; is full."):
        assert part in card


def test_offline_node_and_suspect_disk_are_shown():
    node = NodeStatus(3, False, True, 1, "tcp://n3:7440", ("<hall>",), ((7, 4 * GiB, GiB, "suspect"),))
    check = Fact("node-down", "warning", "Node 3 is out.", 0.0, "A copy is missing.", "", "Start it.")
    text = render_overview_text(nodes=(node,), facts=(check,), severity=1)
    assert text.startswith(
        "Degraded All data is readable. warning Node 3 is out. A copy is missing. Start it."
    )
    assert "Node 3 offline tcp://n3:7440 · &lt;hall&gt; Disk 7 suspect 1.0 GiB of 4.0 GiB" in text


@pytest.mark.parametrize(
    ("figures", "outcome"),
    [
        ({"photos": OverviewStats(1, NOW - HOUR / 2, 0)}, "taken 30 minutes ago"),
        ({"photos": OverviewStats(1, NOW - 3 * HOUR, 0)}, "overdue, last taken 3 hours ago"),
        ({"photos": OverviewStats(0, 0, 0)}, "none taken yet"),
        ({}, "unknown"),
    ],
)
def test_a_schedule_shows_its_last_snapshot(figures, outcome):
    text = render_overview_text(
        schedules=[ScheduleView(1, "photos", "bucket", "hourly=24", "UTC", 0, 0.0)], figures=figures
    )
    assert (
        f"photos {outcome} Retention: hourly=24. Runs hourly at minute 0 (UTC). Next run in 30 minutes"
        in text
    )


@pytest.mark.parametrize(
    ("finished", "error", "outcome"),
    [
        (0, "", "not run yet"),
        (NOW - 600, "", "last written 10 minutes"),
        (NOW, "<No> room.", "failed just now"),
    ],
)
def test_a_schedule_without_a_recorded_outcome_claims_no_success(finished, error, outcome):
    backup = BackupScheduleView("s3://vault", "daily=7", "No/Where", 0, 0.0, 0, finished, error)
    text = render_overview_text(backups=[backup])
    assert f"s3://vault {outcome}" in text
    assert ("&lt;No&gt; room." in text) == bool(error)


@pytest.mark.parametrize(
    ("state", "is_running", "badge"),
    [
        ("succeeded", False, "succeeded"),
        ("failed", False, "failed"),
        ("interrupted", False, "interrupted"),
        ("unlocked", False, "not locked"),
        ("overdue", False, "overdue, last run"),
        ("failed", True, "running, last failed"),
    ],
)
def test_a_backup_shows_its_recorded_outcome(state, is_running, badge):
    text = render_overview_text(
        backups=[BackupScheduleView("s3://vault/", "daily=7", "No/Where", 0, 0.0, 0, NOW - 48 * HOUR, "")],
        versions=(BackupView("photos", "s3://vault", NOW),),
        outcomes=tuple(
            BackupOutcome("s3://vault", volumes, state, "", NOW - 600, 0.0, is_running)
            for volumes in ("", "vm")
        ),
    )
    assert f"s3://vault {badge} 10 minutes ago Retention: daily=7." in text
    assert f"s3://vault (vm) {badge} 10 minutes ago No schedule." in text
    assert text.count("s3://vault") == 2


def test_a_backup_without_a_schedule_is_shown_too():
    text = render_overview_text(versions=(BackupView("photos", "s3://vault", NOW - 72 * HOUR),))
    assert "s3://vault last written 3 days ago No schedule." in text


def test_control_characters_and_invalid_times_render_safely():
    assert shown("Grüße\n\u202egpj.exe") == "Grüße\\n\\u202egpj.exe"
    for seconds in (1e300, float("nan"), -1e18):
        assert "Since unknown." in render_overview_text(
            facts=(Fact("node-down", "warning", "", seconds, "", "", ""),)
        )


def test_public_buckets_are_marked(served, editor, name, monkeypatch):
    for bucket in (PUBLIC, name, f"{name}-private"):
        served.bucket(bucket)
    statement = {
        "Effect": "Allow",
        "Principal": "*",
        "Action": "s3:GetObject",
        "Resource": f"arn:aws:s3:::{name}/a/*",
    }
    policy = json.dumps({"Version": "2012-10-17", "Statement": [statement]})
    opened = served.do(BucketCache(served.store).find, name)
    served.do(BucketSettingsCache(served.store).change, opened, POLICY_SETTING, policy)
    guest = served.login(name, "read", [PUBLIC, name, f"{name}-private"])
    for client in (editor, guest):
        assert re.findall(r"(\S+?)\s*public\s", client.get("/").text) == [name, PUBLIC]

    async def fail(*_):
        raise Unavailable("The control plane does not answer.")

    monkeypatch.setattr(PublicAccess, "is_public", fail)
    assert guest.get("/").text.count("access unknown") == 3


def test_disk_classes_are_shown():
    node = NodeStatus(1, True, True, 1, "", (), ((7, 4 * GiB, GiB, "active"),), disk_classes=((7, "hdd"),))
    text = render_overview_text(nodes=(node,), classes=(ClassStatus("hdd", 1, 4 * GiB, GiB, 0, True),))
    assert "Disk classes hdd full 1.0 GiB of 4.0 GiB" in text
    assert "Disk 7 (hdd) 1.0 GiB of 4.0 GiB" in text
    assert "Disk classes" not in render_overview_text()
