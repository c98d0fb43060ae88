"""The table of `docs/reference/cli.md` that says what buckets, block devices and file trees have alike: the
commands have just these verbs, and each line is typed for each kind, on an embedded store and a cluster."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from blockstore_cli.trees.fs import fs
from blockstore_cli.volumes.block import block
from blockstore_cli.volumes.bucket import bucket
from tests.support.paths import ROOT
from tests.support.processes.command import Command, command

__all__ = ["command"]

GROUPS: dict[str, click.Group] = {"bucket": bucket, "block": block, "fs": fs}
OWN = {
    "bucket": set[str](),
    "block": {"attach", "detach", "diff", "discard", "read", "resize", "write"},
    "fs": {
        "cat", "check", "cp", "diff", "du", "find", "log", "ls", "mkdir", "mv", "restore", "rm", "upgrade"
    },
}  # fmt: skip
"""What only one kind has: it is for what is in a volume."""


def rows() -> Iterator[dict[str, str]]:
    page = (ROOT / "docs" / "reference" / "cli.md").read_text()
    table = page.partition("## Volumes\n")[2].partition("\n## ")[0]
    lines = [line.strip("| ").split(" | ") for line in table.splitlines() if line.startswith("|")]
    for cells in lines[2:]:
        yield dict(zip(("all", *GROUPS), cells, strict=True))


def line_of(row: dict[str, str], noun: str) -> str:
    """What is typed: a cell may have a line of its own for its kind."""
    own = re.match(r"`([a-z-]+ .*?)`", row[noun])
    found = own or re.match(r"`(.*?)`", row["all"])
    assert found is not None, row
    return found[1]


def verbs_of(group: click.Group) -> set[str]:
    below = {f"snapshot {name}" for name in group.commands["snapshot"].commands}  # type: ignore[attr-defined]
    return set(group.commands) - {"snapshot"} | below


@pytest.mark.parametrize("noun", GROUPS)
def test_the_table_has_what_there_is(noun: str) -> None:
    told = {" ".join(re.findall(r"^(?:snapshot )?[a-z-]+", line_of(row, noun))) for row in rows()}
    assert told == verbs_of(GROUPS[noun]) - OWN[noun]


@pytest.mark.parametrize("noun", GROUPS)
@pytest.mark.parametrize("where", ["embedded", "cluster"])
def test_each_line_can_be_typed(
    noun: str,
    where: str,
    request: pytest.FixtureRequest,
    command: Command,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
) -> None:
    if where == "cluster":
        request.getfixturevalue("configured")
    else:
        monkeypatch.setenv("BLOCKSTORE", str(tmp_path / "store"))
    for row in rows():
        line = line_of(row, noun).replace("NAME", f"{noun}-a")
        if line.startswith(("set-policy", "flatten")):
            line += " --no-wait"
        yes = ["--yes"] if re.match(r"(snapshot )?(delete|rollback)", line) else []
        assert command(noun, *shlex.split(line), *yes).out
    assert f"{noun}-a " not in command(noun, "list").out
