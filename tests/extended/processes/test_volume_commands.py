"""Buckets, block devices and file trees share the same volume commands. The command reference lists each of
them, and each runs for every kind of volume, on an embedded store and on a cluster."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import click
import pytest

from blockstore_cli.trees.fs import fs
from blockstore_cli.volumes.block import block
from blockstore_cli.volumes.bucket import bucket
from tests.support.command_line import CommandRunner, command
from tests.support.paths import ROOT

__all__ = ["command"]

GROUPS: dict[str, click.Group] = {"bucket": bucket, "block": block, "fs": fs}
OWN = {
    "bucket": {"expire", "rules", "log-deletes", "set-quota", "versioning", "lock", "retain", "legal-hold"},
    "block": {"attach", "detach", "diff", "discard", "read", "resize", "write"},
    "fs": {
        "cat", "check", "cp", "diff", "du", "find", "log", "log-deletes", "ls", "mkdir", "mv", "restore",
        "rm", "set-quota", "stat", "upgrade", "enforce-acls",
    },
}  # fmt: skip
"""The commands that only one kind of volume has."""

SHARED = (
    "create NAME",
    "list",
    "show NAME",
    "set-policy NAME 'replicated(1)'",
    "snapshot create NAME@monday",
    "snapshot list NAME",
    "snapshot hold NAME@monday",
    "snapshot release NAME@monday",
    "clone NAME@monday NAME-2",
    "flatten NAME-2",
    "snapshot together NAME@noon NAME-2@noon",
    "rollback NAME@monday",
    "snapshot delete NAME@noon",
    "delete NAME",
)


def verbs_of(group: click.Group) -> set[str]:
    below = {f"snapshot {name}" for name in group.commands["snapshot"].commands}  # type: ignore[attr-defined]
    return set(group.commands) - {"snapshot"} | below


@pytest.mark.parametrize("noun", GROUPS)
def test_shared_commands_are_complete_and_documented(noun: str) -> None:
    shared = {line.partition(" NAME")[0] for line in SHARED}
    assert shared == verbs_of(GROUPS[noun]) - OWN[noun]
    page = (ROOT / "docs" / "reference" / "commands.md").read_text()
    headings = set(re.findall(r"^#+ (.*)$", page, re.MULTILINE))
    for verb in shared:
        assert (verb if verb.startswith("snapshot ") else f"{noun} {verb}") in headings


@pytest.mark.parametrize("noun", GROUPS)
@pytest.mark.parametrize("where", ["embedded", "cluster"])
def test_shared_commands_run_for_every_volume_kind(
    noun: str,
    where: str,
    request: pytest.FixtureRequest,
    command: CommandRunner,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
) -> None:
    if where == "cluster":
        request.getfixturevalue("configured")
    else:
        monkeypatch.setenv("BLOCKSTORE", str(tmp_path / "store"))
    for template in SHARED:
        line = template.replace("NAME", f"{noun}-a")
        if noun == "block" and line.startswith("create"):
            line += " 20G"
        if line.startswith(("set-policy", "flatten")):
            line += " --no-wait"
        yes = ["--yes"] if re.match(r"(snapshot )?(delete|rollback)", line) else []
        assert command(noun, *shlex.split(line), *yes).out
    assert f"{noun}-a " not in command(noun, "list").out
