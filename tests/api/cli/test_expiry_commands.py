"""`bucket expire` and `bucket rules` on an embedded store whose clock the test moves."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

import blockstore
from blockstore.daemon.one_shot import is_one_shot
from blockstore.expiry import control_requests
from tests.support.calendar_days import Days, days
from tests.support.command_line import CommandRunner, command, mentions
from tests.support.embedded_store import select_store

__all__ = ["command", "days", "select_store"]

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
    logs._run_in_session(lambda session: control_requests.suspend(session, None))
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
        ("--days", "1", "--prefix", "--dry-run"),
        ("--days", "1", "--id", "--json"),
        ("--days", "1", "--tag", "--prefix=tmp/"),
        ("--days", "1", "--tag", "cold"),
        ("--days", "1", "--tag", "a=1", "--tag", "a=2"),
        ("--days", "1", "--date", "2030-01-01"),
    ):
        assert command.run(*EXPIRE, *options, "--yes").code != 0, options
    assert (len(logs.rules()), len(names(logs))) == (1, 3)


def test_undo_fails_if_its_snapshot_is_pruned_during_the_question(
    logs: blockstore.Bucket, command: CommandRunner, days: Days, monkeypatch: pytest.MonkeyPatch
) -> None:
    logs.set_rules([blockstore.Expiry("keep", 1), blockstore.Expiry("tmp/", 42)])
    snapshot = logs.expire().undo_snapshot

    def run_pass(*_: object) -> None:
        assert is_one_shot()
        days.advance(4)
        assert logs.expire().objects == 2  # More than the undo announced, so a count cannot reveal the loss.

    monkeypatch.setattr("blockstore_cli.volumes.expiry.confirm", run_pass)
    failed = command.run(*EXPIRE, "--undo")
    assert (failed.code, snapshot in failed.err, names(logs)) == (66, True, ["tmp/a", "tmp/b"])
    assert not is_one_shot()


def test_undo_of_an_unknown_id_names_the_others(logs: blockstore.Bucket, command: CommandRunner) -> None:
    logs.set_rules([blockstore.Expiry("tmp/", 1, id="scratch"), blockstore.Expiry("keep", 1, id="gone")])
    logs.expire()
    logs.remove_rule("gone")
    failed = command.run(*EXPIRE, "--undo", "--id", "typo", "--yes")
    assert (failed.code, names(logs)) == (66, [])
    assert mentions(failed.err, "scratch", "1 removed rule")


def test_an_unmatched_prefix_gets_a_suggestion(logs: blockstore.Bucket, command: CommandRunner) -> None:
    logs.put("caf\u00e9/c", b"")
    mistakes = dict.fromkeys(("/tmp/", "tmp/*", "logs:tmp/", "s3://logs/tmp/*.log"), "tmp/")
    for prefix, intended in {**mistakes, "cafe\u0301/": "caf\u00e9/"}.items():
        assert f"'{intended}'?" in command.run(*EXPIRE, "--prefix", prefix, "--days", "1", "--yes").err
    assert command(*EXPIRE, "--prefix", "new/", "--days", "1", "--dry-run", "--json").json()["warnings"]
    assert command(*EXPIRE, *RULE, "--dry-run", "--json").json()["warnings"] == []


def test_versions_are_previewed_and_deleted_only_after_a_question(
    logs: blockstore.Bucket, days: Days, command: CommandRunner
) -> None:
    assert command(*EXPIRE, "--delete-markers", "--dry-run", "--json").json()["warnings"]
    assert command.run(*EXPIRE, "--days", "1", "--keep", "1", "--yes").code == 64
    logs.set_versioning()
    logs.put("keep", b"new")
    logs.delete("keep")
    days.advance(2)
    rule = ("--prefix", "keep", "--noncurrent-days", "1", "--keep", "1")
    due = command(*EXPIRE, *rule, "--dry-run", "--json").json()
    assert (due["objects"], due["versions"], due["version_bytes"], due["warnings"]) == (0, 1, 5, [])
    listed = command(*EXPIRE, *rule, "--dry-run", "--list", "--json").json()
    assert due["version_examples"] == [listed] == [{"name": "keep", "version": "null", "is_marker": False}]
    command(*EXPIRE, *rule, "--yes")
    assert mentions(command.run(*EXPIRE, "--now").err, "1 noncurrent version", "cannot be undone", "--yes")
    assert mentions(command(*EXPIRE, "--now", "--yes").out, "1 noncurrent version", "cannot be undone")
    assert mentions(command(*RULES).out, "newest 1", "1 noncurrent version")


def test_pass_that_stops_early_fails(logs, command, monkeypatch):
    logs.set_rules([blockstore.Expiry(days=1)])
    monkeypatch.setattr(blockstore.Bucket, "expire", lambda *_, **__: blockstore.Expired(stopped=True))
    assert command(*EXPIRE, "--now", "--yes", "--json", code=75).json()["stopped"]
