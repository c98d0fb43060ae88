"""Invalid commands are rejected with a reason before the store is modified."""

from __future__ import annotations

import re
from pathlib import Path
from types import SimpleNamespace

import pytest

from blockstore import ClaimStatus
from blockstore.ids import MiB
from tests.unit.cli.scripted_store import ResultSequence, ScriptedCommands, ScriptedStore

LOOKS = {"bucket", "block_device", "block_devices", "buckets"}

REFUSED = [
    ("get b", "b:NAME"),
    ("cat b:x b", "b:NAME"),
    ("stat b:x b@s:", "b@s:NAME"),
    ("log b", "b:NAME"),
    ("log b@s:x", "Omit @s"),
    ("restore b --at s", "b:NAME"),
    ("restore b@s:x --at s", "Omit @s"),
    ("cp b: c:", "b:NAME"),
    ("mv b: c:", "b:NAME"),
    ("mv b@s:x b:y", "Omit @s"),
    ("mv -r b:x b@s:y", "Omit @s"),
    ("mv b:x file", "'file'"),
    ("mv b:x b:x", "itself"),
    ("mv -r b:x b:y --exact", "--exact"),
    ("mv -r b:x b:x", "overlap"),
    ("mv -r b:x b:x/y", "overlap"),
    ("cp -r b:x b:y --exact", "--exact"),
    ("cp -r b:x b:x/y", "overlap"),
    ("cp -r b:x/y b:x --delete", "overlap"),
    ("cp -r b:x b@s:y", "Omit @s"),
    ("cp -r {here}/file b:", "Omit -r"),
    ("cp -r {here}/missing b:", "missing does not exist"),
    ("cp {here} b:", "cp -r"),
    ("put {here} b:", "cp -r"),
    ("put {here}/file b@s:x", "Omit @s"),
    ("put {here}/file b: --meta k", "KEY=VALUE"),
    ("put {here}/file b: --meta =v", "KEY=VALUE"),
    ("put {here}/file b: --meta k=1 --meta k=2", "twice"),
    ("get b:x --start 3 --end 2", "--end 2 .*--start 3"),
    ("rm b:x b:", "b: .* -r"),
    ("rm b@s:x", "Omit @s"),
    ("snapshot diff b", "VOLUME@SNAPSHOT"),
    ("snapshot diff b@s b", "VOLUME@SNAPSHOT"),
    ("snapshot diff b@s c@s", "same bucket"),
    ("snapshot diff b@s:x b@t:y", "same bucket"),
    ("snapshot rollback b --yes", "'b' .*VOLUME@SNAPSHOT"),
    ("snapshot rollback b@s:x --yes", "'b@s:x' .*VOLUME@SNAPSHOT"),
    ("snapshot clone b n", "'b' .*VOLUME@SNAPSHOT"),
    ("snapshot clone b@s:x n", "'b@s:x' .*VOLUME@SNAPSHOT"),
    ("snapshot clone b@ n", "'b@' .*VOLUME@SNAPSHOT"),
    ("bucket set-policy b", "--durability"),
    ("block set-policy v", "--durability"),
    ("block create v 1,5G", "'1,5G' .*size"),
    ("block create v G", "'G' .*size"),
    ("block create v -1", "No such option"),
    ("block resize v 0 --yes", "`blockstore block delete v`"),
    ("block read v:x", "'v:x' .*DEVICE"),
    ("block read v --offset 1048577", "1,048,577 .* v, .*1,048,576"),
    (
        "block read v --offset 1M --length 1",
        "1-byte .*offset 1,048,576 .* v, .*1,048,576",
    ),
    ("block write v {here}/file --offset 1048574", "3 bytes .*1,048,574 .* v"),
    ("block write v {here}/missing", "missing.*: No such file or directory"),
    ("block write v {here}", "is a directory"),
    ("block discard v --offset 1M --length 1 --yes", "1-byte .*offset 1,048,576"),
    ("block diff v", "DEVICE@SNAPSHOT"),
    ("block diff v@s v", "DEVICE@SNAPSHOT"),
    ("block diff v@s w@s", " v .* w.*same block device"),
    ("block discard v --offset 0 --length 1", "--yes"),
    ("block resize v 4K", "--yes"),
    ("put {here}/file b:\udcff", r"UTF-8.*'b:\\xff'"),
    ("node move 1", "Missing option '--zone'"),
    ("node replace 1", "Missing option '--with'"),
    ("cluster join {here}/n --store {here}", "cluster.* embedded"),
]


@pytest.mark.parametrize(("line", "said"), REFUSED, ids=[line for line, _ in REFUSED])
def test_invalid_command_is_rejected(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path, line: str, said: str
) -> None:
    (tmp_path / "file").write_bytes(b"123")
    device = SimpleNamespace(name="v", size=MiB, facts=None, claim_status=ClaimStatus)
    store = ScriptedStore(
        block_device=ResultSequence(device), bucket=ResultSequence(SimpleNamespace(name="b", facts=None))
    )
    say = ScriptedCommands(monkeypatch, capsys)
    say.to(store)
    assert say(line.format(here=tmp_path), code=64) == ""
    assert re.search(said, say.err)
    assert {call[0] for call in store.asked} <= LOOKS
    assert not [call for call in store.asked if {"writable": True} in call]  # that would fence the writer
    assert [path.name for path in tmp_path.iterdir()] == ["file"]


def test_missing_or_held_snapshot_is_reported_before_prompt(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    existing = SimpleNamespace(name="one", held=False)
    held = SimpleNamespace(name="held", held=True)
    volume = SimpleNamespace(name="v", size=MiB, snapshots=ResultSequence([existing, held]))
    store = ScriptedStore(block_device=ResultSequence(volume), bucket=ResultSequence(volume))
    say = ScriptedCommands(monkeypatch, capsys)
    say.to(store)
    say("block snapshot delete v@two", code=66)
    assert "snapshot 'two' of block device 'v'" in say.err
    say("snapshot delete b@one b@two", code=66)
    assert "snapshot 'two' of bucket 'b'" in say.err
    say("snapshot delete b@one b@held", code=65)
    assert "Snapshot 'held' of bucket 'b'" in say.err
