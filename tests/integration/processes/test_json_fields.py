"""The `--json` output of each command has the fields documented in docs/reference/cli.md."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
import pytest

import blockstore
from blockstore.ids import KiB
from blockstore_cli import main
from tests.support.command_line import CommandRunner, command
from tests.support.embedded_store import directory, select_store, store
from tests.support.paths import ROOT

__all__ = ["command", "directory", "select_store", "store"]

OBJECT = {"name", "size", "etag", "modified", "metadata"}
RESTORED = {"snapshot", "added", "changed", "removed", "safety"}
SNAPSHOT = {"name", "sequence", "created", "held", "size_bytes"}
BACKED_UP = {
    "bucket", "version", "objects", "bytes", "changed", "reread", "read_bytes", "stored_bytes", "seconds",
    "omitted_versions", "omitted_locks", "snapshots", "noncurrent_versions",
    "unread",
}  # fmt: skip

LINES: list[tuple[str, set[str]]] = [
    # These run in order, and each depends on the earlier ones.
    ("bucket create b", {"name", "policy"}),
    ("put {file} b:x", OBJECT),
    ("stat b:x", OBJECT),
    ("ls b", OBJECT),
    ("ls", {"buckets"}),
    ("cp b:x b:y", OBJECT),
    ("cp {file} b:z", OBJECT),
    ("get b:x {file}", {"name", "file", "bytes"}),
    ("cp b:x {file}", {"name", "file", "bytes"}),
    ("mv b:y b:d/y", {"bucket", "name", "objects", "undoable"}),
    ("mv -r b:d b:e", {"objects", "undoable"}),
    ("cp -r b:e b:f", {"objects", "bytes", "seconds", "equal", "deleted", "left_out"}),
    ("du -s b", {"objects", "bytes"}),
    ("backup init {file}.d", {"repository", "recovery_key"}),
    ("backup run {file}.d b", BACKED_UP),
    ("backup list {file}.d", {"versions"}),
    ("backup list {file}.d b:", {"name", "size", "modified", "metadata"}),
    ("backup restore {file}.d b:x {file}.out", {"objects", "bytes", "left_out"}),
    ("backup restore {file}.d b:x b:back", {"added", "changed", "removed", "safety"}),
    ("backup verify {file}.d", {"files", "damaged", "backups", "last_full_run"}),
    ("backup drill {file}.d b", {"name", "version", "values", "wrong"}),
    ("backup export {file}.d --to {file}.e", {"files", "bytes"}),
    ("backup import {file}.d --from {file}.e", {"files", "bytes"}),
    (
        "backup prune {file}.d --keep last=1 --yes",
        {"dropped", "deleted", "marked_bytes", "freed_bytes", "retained_bytes"},
    ),
    ("snapshot create b@one", {"bucket", "name", "sequence", "created", "held"}),
    ("snapshot list b", {"bucket", "snapshots"}),
    ("snapshot hold b@one", {"bucket", "name", "held"}),
    ("snapshot release b@one", {"bucket", "name", "held"}),
    ("snapshot diff b@one", {"added", "changed", "removed"}),
    ("snapshot clone b@one c", {"name", "kind", "policy", "clone_of"}),
    ("rm b:x", {"deleted", "undoable"}),
    ("log b:x", {"name", "versions"}),
    ("restore b:x --at one --dry-run", {"change", "name", "old", "new"}),
    ("restore b:x --at one --yes", {*RESTORED, "undo"}),
    ("restore b:x --at one --yes", RESTORED),
    ("snapshot rollback b@one --yes", RESTORED),
    ("snapshot delete b@one --yes", {"bucket", "deleted", "freed_bytes_max"}),
    ("bucket set-policy b replicated(1)", {"name", "policy"}),
    ("bucket flatten b", {"name", "clone_of"}),
    ("bucket list", {"buckets"}),
    ("bucket delete b --yes", {"deleted"}),
    ("block create v 1M", {"name", "size_bytes", "policy"}),
    ("block write v {file}", {"name", "offset", "bytes"}),
    ("block discard v --offset 0 --length 4K --yes", {"name", "offset", "bytes"}),
    ("block resize v 2M", {"name", "size_bytes"}),
    ("block read v {file}", {"name", "file", "bytes"}),
    ("block snapshot create v@one", {"device", *SNAPSHOT}),
    ("block snapshot list v", {"device", "snapshots"}),
    ("block snapshot together v@two", {"snapshots"}),
    ("block diff v@one", {"written_bytes", "zeroed_bytes"}),
    ("block snapshot delete v@one --yes", {"device", "deleted"}),
    ("block list", {"devices"}),
    ("block set-policy v replicated(1)", {"name", "policy"}),
    ("block flatten v", {"name", "clone_of"}),
    ("block delete v --yes", {"deleted"}),
    ("cluster scrub", {"disks"}),
    ("cluster events", {"number", "when", "node", "code", "text"}),
    ("node list", {"nodes"}),
    ("durability show", {"protections", "can_heal", "healing", "assumed"}),
    ("credential list", {"credentials"}),
]


def test_every_command_outputs_its_fields(
    command: CommandRunner, store: blockstore.Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("BLOCKSTORE_BACKUP_PASSPHRASE", "secret")
    (tmp_path / "file").write_bytes(b"x")
    for line, fields in LINES:
        records = command(*line.format(file=tmp_path / "file").split(), "--json").lines()
        assert set(records[0]) == fields, line


def test_list_entries_have_their_fields(command: CommandRunner, store: blockstore.Store) -> None:
    bucket, device = store.create_bucket("b"), store.create_block_device("v", 8 * KiB)
    bucket.snapshot("one")
    bucket.put("x", b"1")
    device.snapshot("one")

    def first(line: str, field: str) -> dict[str, Any]:
        result = command(*line.split(), "--json").json()[field][0]
        assert isinstance(result, dict)
        return result

    assert set(first("bucket list", "buckets")) == {"name", "policy", "clone_of"}
    assert set(first("snapshot list b", "snapshots")) == {"name", "sequence", "created", "held", "only_bytes"}
    assert set(first("block list", "devices")) == {"name", "size_bytes", "policy", "clone_of"}
    assert set(first("block snapshot list v", "snapshots")) == SNAPSHOT
    assert set(first("block snapshot together v@two", "snapshots")) == {"device", *SNAPSHOT}
    assert set(first("log b:x", "versions")) == {
        "object", "current", "snapshots", "first_snapshot", "last_snapshot", "first_taken",
    }  # fmt: skip
    assert first("block snapshot list v", "snapshots")["created"] == device.snapshots()[0].created
    for line in ("bucket show b", "block show v"):
        result = command(*line.split(), "--json").json()
        assert {"name", "policy", "clone_of", "is_flattening", "snapshots"} < set(result)


VOLUMES = ("bucket", "block", "fs")


def commands_in(names: str) -> Iterator[str]:
    """Expand the first cell of a row. A bare verb inherits the preceding noun, and VOLUME is every kind."""
    noun = ""
    for name in re.findall(r"`((?:VOLUME )?[a-z][a-z0-9 -]*?)(?: -.*?)?`", names):
        noun = name.rpartition(" ")[0] if " " in name else noun
        verb = name.rpartition(" ")[2]
        if noun == "VOLUME":
            yield from (f"{kind} {verb}" for kind in VOLUMES)
            continue
        yield f"{noun} {verb}".strip()
        if noun == "snapshot" and verb not in ("clone", "diff", "rollback"):
            yield from (f"{kind} snapshot {verb}" for kind in VOLUMES)
        elif noun == "snapshot" and verb != "diff":
            yield from (f"{kind} {verb}" for kind in VOLUMES)
        elif names == "`snapshot diff` of a device":
            yield "block diff"


def documented() -> dict[str, set[str]]:
    """Return the field names that the reference table lists for each command."""
    page = (ROOT / "docs" / "reference" / "cli.md").read_text().partition("## JSON fields")[2]
    rows = [row.strip("| ").partition(" | ") for row in page.splitlines() if row.startswith("| `")]
    row_text = defaultdict[str, str](str)  # Some commands have several rows.
    for names, _, text in rows:
        for name in commands_in(names):
            row_text[name] += text
    fields: dict[str, set[str]] = {}
    for name, text in list(row_text.items()):
        text += "".join(row_text[other] for other in re.findall(r"as `([a-z ]+)`", text))
        fields[name] = set(re.findall(r"[a-z_]+", " ".join(re.findall(r"`[^`]*`", text))))
    return fields


def test_every_field_is_documented() -> None:
    rows = documented()
    for line, fields in LINES:
        command = max((name for name in rows if f"{line} ".startswith(f"{name} ")), key=len, default="")
        assert command, f"{line}: no row has it"
        assert fields <= rows[command], f"{command}: {fields - rows[command]} are missing in its row"


def test_every_documented_command_exists() -> None:
    with click.Context(main.root) as context:
        for name in documented():
            result: click.Command | None = main.root
            for word in name.split():
                assert isinstance(result, click.Group), name
                result = result.get_command(context, word)
                assert result is not None, f"docs/reference/cli.md tells of `{name}`, which is no command"


@pytest.mark.parametrize("position", ["before", "behind", "between"])
def test_global_options_are_accepted_in_any_position(
    command: CommandRunner, tmp_path: Path, position: str
) -> None:
    with blockstore.open(tmp_path / "other") as opened:
        opened.create_bucket("elsewhere")
        options, line = ["--json", "--store", str(tmp_path / "other")], ["bucket", "list"]
        typed = {
            "before": options + line,
            "behind": line + options,
            "between": [line[0], *options, line[1]],
        }[position]
        assert [entry["name"] for entry in command(*typed).json()["buckets"]] == ["elsewhere"]
