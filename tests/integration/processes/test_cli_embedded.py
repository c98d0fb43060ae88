"""Everyday CLI usage on an embedded store, including hints and standard stream errors."""

from __future__ import annotations

import io
import os
import re
import subprocess
import sys
from pathlib import Path
from unittest.mock import ANY

import pytest

from blockstore_cli import main
from tests.support.command_line import CommandRunner, command, mentions
from tests.support.embedded_store import directory, select_store

__all__ = ["command", "directory", "select_store"]

THIS = Path(__file__).name


def test_trailing_slash_makes_destination_a_folder(
    command: CommandRunner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    command("bucket", "create", "s1")
    command("cp", __file__, "s1:2026/")
    command("put", __file__, "s1:more/")
    command("cp", f"s1:2026/{THIS}", "s1:again/")
    command("snapshot", "create", "s1@one")
    command("restore", f"s1:2026/{THIS}", "--at", "one", "--to", "old/", "--yes")
    command("mv", f"s1:again/{THIS}", "s1:moved/")
    command("get", f"s1:2026/{THIS}", f"{tmp_path}/new/")
    assert (tmp_path / "new" / THIS).exists()
    assert command("ls", "-r", "s1").out.split() == [
        f"{entry}/{THIS}" for entry in ("2026", "more", "moved", "old")
    ]

    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b"hello\n")))
    assert "'s1:2026/'" in command("put", "-", "s1:2026/", code=64).err
    command("put", "-", "s1:2026/", "--exact")
    assert command("cat", "s1:2026/").out == "hello\n"
    command("mv", "s1:2026/", "s1:greeting")
    assert command("cat", "s1:greeting", "s1:greeting").out == "hello\nhello\n"


def test_objects_are_moved_within_a_bucket_and_to_another(command: CommandRunner) -> None:
    command("bucket", "create", "m1")
    command("bucket", "create", "m2")
    for name in ("a", "d/1", "d/2"):
        command("put", __file__, f"m1:{name}", "--meta", "camera=old")
    command("mv", "m1:a", "m1:b")
    assert command("mv", "m1:b", "m2:", "--json").json() == {
        "bucket": "m2",
        "name": "b",
        "objects": 1,
        "undoable": ANY,
    }
    assert command("stat", "m2:b", "--json").json()["metadata"] == {"camera": "old"}
    assert " -r" in command("mv", "m1:d", "m2:e", code=66).err
    assert "itself" in command("mv", "m1:d/1", "m1:d/", code=64).err
    assert "overlap" in command("mv", "-r", "m1:d", "m1:d/x", code=64).err
    assert command("mv", "-r", "m1:d", "m2:e", "--json").json() == {"objects": 2, "undoable": ANY}
    assert command("ls", "-r", "m1").out == ""
    assert command("ls", "-r", "m2").out.split() == ["b", "e/1", "e/2"]
    command("mv", "m1:a", "m1:b", code=66)
    assert mentions(command("mv", "a/b", "m1:b", code=64).err, "'a/b'", "path")


def test_folder_is_moved_or_copied_into_its_parent(
    command: CommandRunner, monkeypatch: pytest.MonkeyPatch
) -> None:
    command("bucket", "create", "m3")
    for name in ("a/x", "a/a/x", "a/a/a/x"):
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(name.encode())))
        command("put", "-", f"m3:{name}")
    command("snapshot", "create", "m3@one")
    command("mv", "-r", "m3:a", "m3:")
    assert [command("cat", f"m3:{name}").out for name in ("x", "a/x", "a/a/x")] == [
        "a/x",
        "a/a/x",
        "a/a/a/x",
    ]
    command("snapshot", "rollback", "m3@one", "--yes")
    command("cp", "-r", "m3:a", "m3:")
    assert [command("cat", f"m3:{name}").out for name in ("x", "a/x", "a/a/x")] == [
        "a/x",
        "a/a/x",
        "a/a/a/x",
    ]


def test_du_sums_folders_and_buckets(command: CommandRunner, tmp_path: Path) -> None:
    command("bucket", "create", "u1")
    for name, n_bytes in (("a", 1_000), ("d/1", 200), ("d/e/2", 30), ("f/3", 4)):
        (tmp_path / "file").write_bytes(bytes(n_bytes))
        command("put", tmp_path / "file", f"u1:{name}")
    assert command("du", "u1", "--json").lines() == [
        {"prefix": "d/", "objects": 2, "bytes": 230},
        {"prefix": "f/", "objects": 1, "bytes": 4},
        {"objects": 4, "bytes": 1_234},
    ]
    assert command("du", "-sh", "u1:d").out.split() == ["230", "B", "2", "u1:d"]
    assert {"prefix": "u1:", "objects": 4, "bytes": 1_234} in command("du", "--json").lines()


def test_snapshots_report_unique_bytes(command: CommandRunner, tmp_path: Path) -> None:
    command("bucket", "create", "k1")
    for number, name in enumerate(("one", "two", "three"), 1):
        (tmp_path / "file").write_bytes(bytes(100 * number))
        command("put", tmp_path / "file", "k1:x")
        command("put", tmp_path / "file", f"k1:{name}")
        command("snapshot", "create", f"k1@{name}")
    listed = command("snapshot", "list", "k1", "--json").json()["snapshots"]
    assert [(entry["name"], entry["only_bytes"]) for entry in listed] == [
        ("one", 100),
        ("two", 200),
        ("three", 0),
    ]
    command("rm", "k1:one")  # All three snapshots contain this object.
    refused = command("snapshot", "delete", "k1@two", "k1@one", "k1@three", code=64).err
    assert mentions(refused, "k1@two", "k1@one", "k1@three", "400 B")
    assert "snapshot 'four'" in command("snapshot", "delete", "k1@one", "k1@four", "--yes", code=66).err
    deleted = command("snapshot", "delete", "k1@two", "k1@one", "k1@three", "--yes", "--json").lines()
    assert [(entry["deleted"], entry["freed_bytes_max"]) for entry in deleted] == [
        ("two", 200),
        ("one", 100),
        ("three", 100),
    ]
    assert "has no snapshots" in command("snapshot", "list", "k1").out


@pytest.mark.parametrize(
    ("line", "code", "said"),
    [
        ("ls photos/train", 64, "photos:train"),
        ("bucket create t1", 73, "--exist-ok"),
        ("block create d1 10", 0, "`blockstore block resize d1 10G`"),
        ("cp -r nowhere t1:", 64, "does not exist"),
    ],
)
def test_error_suggests_next_step(command: CommandRunner, line: str, code: int, said: str) -> None:
    command("bucket", "create", "t1", "--exist-ok")
    assert said in command(*line.split(), code=code).err


def test_human_readable_flag_changes_nothing(command: CommandRunner) -> None:
    command("bucket", "create", "t2")
    command("put", __file__, "t2:x")
    assert command("ls", "-lh", "t2").out == command("ls", "-l", "t2").out != ""


EVERY_COMMAND = """
bucket list
bucket show e1
bucket set-policy e1 replicated(1)
bucket flatten e1
snapshot create e1@two
snapshot hold e1@two
snapshot release e1@two
snapshot diff e1@one
snapshot clone e1@one e2
snapshot rollback e1@two
log e1:x
restore e1:x --at one --dry-run
restore -r e1: --at one --dry-run --json
restore -r e1: --at one --yes
block list
block snapshot list v1
block diff v1@one
block resize v1 2M
block set-policy v1 replicated(1)
block flatten v1
cluster status
cluster events
cluster scrub --wait
cluster mute kept-once --for 2h
cluster unmute kept-once
node list
node show 1
node may-stop 1
node drain 1 --dry-run
node pause 1
node keep 1
node move 1 --zone a
node remove 1 --dry-run
node replace 1 --with 2
plan apply 1234 --yes
durability show
durability explain e1
credential list
credential create x --role read --out x.pem
credential revoke x --yes
""".strip().splitlines()
"""The commands that apply to an embedded store. `demo`, `dev` and `harness` are tested separately."""


def test_every_command_handles_embedded_store(
    command: CommandRunner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    command("bucket", "create", "e1")
    command("put", __file__, "e1:x")
    command("snapshot", "create", "e1@one")
    command("rm", "e1:x")
    command("block", "create", "v1", "1M")
    command("block", "snapshot", "create", "v1@one")
    refused = {"node may-stop", "node drain", "node pause", "node remove", "node replace", "plan apply"}
    refused |= {"credential create", "credential revoke"}
    for line in EVERY_COMMAND:
        code = main.run(line.split())
        output = capfd.readouterr()
        assert "Traceback" not in output.err, f"{line}: {output.err}"
        if line != "cluster status":  # Its exit code is the health, and a heartbeat may be late.
            assert (code != 0) == (" ".join(line.split()[:2]) in refused), f"{line}: {output.err}"
    assert command("ls", "e1").out == "x\n"


# --- standard streams, which need a subprocess


def blockstore_as_process(shell: str, directory: Path) -> subprocess.CompletedProcess[str]:
    """Run the command line `shell` in bash, with `blockstore` replaced by the CLI under test."""
    program = f"{sys.executable} -m blockstore_cli.main"
    return subprocess.run(
        ["bash", "-c", re.sub(r"\bblockstore\b", program, shell)],
        env={**os.environ, "BLOCKSTORE": str(directory)},
        capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip


LISTINGS = ("ls -r q1", "fs ls q3:/", "fs find q3:/ --json", "fs cat q3:/x", "--help")
"""Commands whose reader may close the pipe early."""


@pytest.mark.parametrize(
    ("shell", "code", "said"),
    [
        ("blockstore ls q1 > /dev/full", 74, "standard output: No space left on device"),
        ("blockstore cat q1:x > /dev/full", 74, "standard output: No space left on device"),
        ("blockstore --help > /dev/full", 74, "standard output: No space left on device"),
        (f"blockstore put {__file__} q1:y >&-", 74, "standard output: Bad file descriptor"),
        ("blockstore cat q1:x >&-", 74, "standard output: Bad file descriptor"),
        ("blockstore put - q1:z <&-", 64, "standard input"),
        ("blockstore restore q1:x --at one --dry-run > /dev/full", 74, "standard output"),
        *((f"blockstore {line} | true; exit ${{PIPESTATUS[0]}}", 141, "") for line in LISTINGS),
        ("blockstore cat q1:no 2>&1 | true; exit ${PIPESTATUS[0]}", 66, ""),
        ("blockstore ls -r q1 2> /dev/full > /dev/null", 0, ""),
    ],
)
def test_stream_error_is_reported_concisely(
    command: CommandRunner, directory: Path, shell: str, code: int, said: str
) -> None:
    command("bucket", "create", "q1", "--exist-ok")
    if not command("ls", "q1").out:
        command("put", __file__, "q1:x")
        command("snapshot", "create", "q1@one")
        command("put", Path(__file__).parent / "conftest.py", "q1:x")
        command("fs", "create", "q3")
        command("fs", "cp", __file__, "q3:/x")
    result = blockstore_as_process(shell, directory)
    assert result.returncode == code, result.stderr
    assert said in result.stderr.partition("\n")[0]
    assert len(result.stderr.splitlines()) == {64: 1, 74: 2}.get(code, 0)  # An I/O error has a next step.


def test_closed_standard_descriptors_do_not_corrupt_store(command: CommandRunner, directory: Path) -> None:
    command("bucket", "create", "q2")
    for _ in range(3):
        assert (
            blockstore_as_process(f"blockstore put {__file__} q2:x >&- 2>&- <&-", directory).returncode == 74
        )
    assert command("cat", "q2:x").out == Path(__file__).read_text()
