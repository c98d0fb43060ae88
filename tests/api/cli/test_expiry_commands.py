"""`bucket expire` and `bucket rules` on an embedded store whose clock the test moves."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

import blockstore
from blockstore.client import expiry_control
from tests.support.calendar_days import Days, days
from tests.support.processes.command import CommandRunner, mentions
from tests.support.processes.embedded_command import command

__all__ = ["command", "days"]

EXPIRE, RULES = ("bucket", "expire", "logs"), ("bucket", "rules", "logs")
RULE = ("--prefix", "tmp/", "--days", "30")


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    return tmp_path / "store"


@pytest.fixture
def logs(days: Days, directory: Path) -> Iterator[blockstore.Bucket]:
    """A bucket with three objects that are 40 days old."""
    with blockstore.open(directory) as store:
        bucket = store.create_bucket("logs")
        for name in ("keep", "tmp/a", "tmp/b"):
            bucket.put(name, b"12345")
        days.advance(40)
        yield bucket


def names(bucket: blockstore.Bucket) -> list[str]:
    return [info.name for info in bucket.list()]


def test_a_rule_is_previewed_added_run_and_undone(logs: blockstore.Bucket, command: CommandRunner) -> None:
    due = command(*EXPIRE, *RULE, "--dry-run", "--json").json()
    assert (due["objects"], due["bytes"], due["examples"]) == (2, 10, ["tmp/a", "tmp/b"])
    assert command(*EXPIRE, *RULE, "--dry-run", "--list").out.split() == ["tmp/a", "tmp/b"]
    refused = command.run(*EXPIRE, *RULE)
    assert mentions(refused.err, "2 objects", "tmp/a", "--yes")
    assert logs.rules() == []
    assert command(*EXPIRE, *RULE, "--yes", "--json").json()["rule"]["id"] == "rule-1"
    assert command.run(*EXPIRE, "--now").code != 0
    assert names(logs) == ["keep", "tmp/a", "tmp/b"]
    assert mentions(command(*EXPIRE, "--now", "--yes").out, "2 objects", "--undo")
    assert mentions(command(*RULES).out, "rule-1", "30 days", "active", "2 objects")
    assert command(*EXPIRE, "--undo", "--dry-run", "--json").json()["objects"] == 2
    assert names(logs) == ["keep"]
    assert mentions(command(*EXPIRE, "--undo", "--yes").out, "2 objects", "rule-1")
    assert names(logs) == ["keep", "tmp/a", "tmp/b"]
    assert command.run(*RULES, "--enable", "rule-1").code != 0
    assert command(*RULES, "--json").json()["rules"][0]["enabled"] is False
    assert command(*RULES, "--enable", "rule-1", "--yes", "--json").json()["rules"][0]["enabled"] is True
    assert command(*RULES, "--remove", "rule-1", "--json").json()["rules"] == []


def test_confirming_rules_asks_first(logs: blockstore.Bucket, command: CommandRunner) -> None:
    command(*EXPIRE, "--date", "2020-01-01", "--larger-than", "4", "--yes")
    logs._ask(lambda session: expiry_control.suspend(session, None))
    assert mentions(command.run(*EXPIRE, "--now", "--yes").err, "--confirm")
    assert mentions(command.run(*RULES, "--confirm").err, "3 objects", "--yes")
    listed = command(*RULES, "--json").json()
    assert (listed["confirmed"], listed["rules"][0]["date"]) == (False, "2020-01-01")
    assert command(*RULES, "--confirm", "--yes", "--json").json()["confirmed"] is True


def test_ambiguous_options_change_nothing(logs: blockstore.Bucket, command: CommandRunner) -> None:
    logs.set_rules([blockstore.Expiry(days=1)])
    for options in (
        (),
        ("--now", "--prefix", "tmp/"),
        ("--now", "--id", "rule-1"),
        ("--now", "--undo"),
        ("--prefix", "", "--days", "1"),
        ("--prefix", "tmp/"),
        ("--days", "1", "--tag", "cold"),
        ("--days", "1", "--tag", "a=1", "--tag", "a=2"),
        ("--days", "1", "--date", "2030-01-01"),
    ):
        assert command.run(*EXPIRE, *options, "--yes").code != 0, options
    assert (len(logs.rules()), len(names(logs))) == (1, 3)
