"""Text and JSON output of CLI commands, checked against an embedded store."""

from __future__ import annotations

import io
import random
import sys
import time
from pathlib import Path
from unittest.mock import ANY

import pytest

from blockstore.ids import KiB, MiB
from blockstore_cli.volumes import snapshot_commands
from tests.support.command_line import CommandRunner, command, mentions
from tests.support.embedded_store import directory, select_store, store

__all__ = ["command", "directory", "select_store", "store"]

pytestmark = pytest.mark.usefixtures("store")

LARGE = random.Random(3).randbytes(5 * MiB).hex().encode()[: 9 * MiB + 7]
"""Content that spans several 4 MiB transfer pieces."""


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "file"
    path.write_bytes(b"0123456789" * 200)
    return path


def cells(text: str) -> list[list[str]]:
    """Split a table into cells. Columns are separated by at least two spaces."""
    return [[cell.strip() for cell in line.split("  ") if cell.strip()] for line in text.splitlines()]


def local(seconds: float) -> str:
    """Format a timestamp in local time, which the tests set to differ from UTC."""
    fields = time.localtime(seconds)
    day = f"{fields.tm_year}-{fields.tm_mon:02}-{fields.tm_mday:02}"
    return f"{day} {fields.tm_hour:02}:{fields.tm_min:02}:{fields.tm_sec:02}"


def test_object_text_and_json_output_agree(command: CommandRunner, file: Path) -> None:
    command("bucket", "create", "a1")
    assert mentions(command("put", file, "a1:d/x", "--meta", "b=2").out, "a1:d/x", "2.0 KiB")
    before = int(time.time())
    info = command("put", file, "a1:d/x", "--meta", "a=1", "--meta", "formula=e=m c²", "--json").json()
    assert before <= info["modified"] <= time.time()
    assert [each["volume"] for each in info.pop("undoable")] == ["a1"]
    assert info == {
        "name": "d/x", "size": 2_000, "etag": info["etag"], "modified": info["modified"],
        "metadata": {"a": "1", "formula": "e=m c²"},
    }  # fmt: skip
    written = local(info["modified"])
    assert command("stat", "a1:d/x", "--json").json() == info
    assert command("ls", "-r", "a1", "--json").lines() == [info]
    assert cells(command("stat", "a1:d/x").out)[1:] == [
        ["name", "d/x"],
        ["size", "2.0 KiB (2,000 bytes)"],
        ["modified", written],
        ["etag", info["etag"]],
        ["metadata a", "1"],
        ["metadata formula", "e=m c²"],
    ]
    assert cells(command("ls", "-lr", "a1").out) == [["2.0 KiB", written, info["etag"], "d/x"]]
    assert cells(command("ls", "-l", "a1").out) == [["-", "-", "d/"]]
    assert cells(command("log", "a1:d/x").out)[1] == [written, "2.0 KiB", info["etag"], "now"]
    file.write_bytes(b"")
    command("put", file, "a1:empty")
    assert [entry[1] for entry in cells(command("stat", "a1:empty").out)[1:3]] == ["empty", "0 B"]
    two = command("stat", "a1:empty", "a1:d/x").out
    assert [block.split()[3] for block in two.split("\n\n")] == ["empty", "d/x"]
    assert [entry["name"] for entry in command("stat", "a1:empty", "a1:d/x", "--json").lines()] == [
        "empty",
        "d/x",
    ]


def test_listings_respect_bucket_prefix_and_snapshot(command: CommandRunner, file: Path) -> None:
    command("bucket", "create", "a2")
    command("bucket", "create", "a2-other")
    for name in ("d/1", "d/e/2", "dx", "x"):
        command("put", file, f"a2:{name}")
    command("snapshot", "create", "a2@one")
    command("rm", "a2:d/1")
    command("put", file, "a2:new")
    assert command("ls", "a2").out.split() == ["d/", "dx", "new", "x"]
    assert command("ls", "a2:d").out.split() == ["d/", "dx"]
    assert command("ls", "a2:d/").out.split() == ["d/e/"]
    assert command("ls", "-r", "a2:d").out.split() == ["d/e/2", "dx"]
    assert command("ls", "-r", "a2@one").out.split() == ["d/1", "d/e/2", "dx", "x"]
    assert command("ls", "a2@one:d/").out.split() == ["d/1", "d/e/"]
    assert {"a2", "a2-other"} <= set(command("ls", "--json").json()["buckets"])
    assert command("ls", "a2-other").out == ""

    assert command("du", "a2@one", "--json").lines() == [
        {"prefix": "d/", "objects": 2, "bytes": 4_000},
        {"objects": 4, "bytes": 8_000},
    ]
    assert cells(command("du", "a2").out) == [["2.0 KiB", "1", "d/"], ["7.8 KiB", "4", "a2"]]
    assert command("du", "a2@one:d", "--json").lines() == [
        {"prefix": "d/e/", "objects": 1, "bytes": 2_000},
        {"objects": 2, "bytes": 4_000},
    ]
    assert cells(command("du", "-s", "a2").out) == [["7.8 KiB", "4", "a2"]]
    everything = cells(command("du").out)
    assert ["7.8 KiB", "4", "a2:"] in everything
    assert everything[-1][2] == "all buckets"
    assert int(everything[-1][1]) == sum(int(line[1]) for line in everything[:-1])


@pytest.mark.parametrize(
    ("start", "end"),
    [(0, 0), (5, 5), (3, None), (0, 4 * MiB + 1), (4 * MiB - 1, 8 * MiB + 1), (len(LARGE), None), (7, 2**40)],
)
def test_get_writes_exactly_requested_range(
    command: CommandRunner, tmp_path: Path, start: int, end: int | None
) -> None:
    if "a3" not in command("ls").out.split():
        command("bucket", "create", "a3")
        (tmp_path / "large").write_bytes(LARGE)
        command("put", tmp_path / "large", "a3:d/large")
    line = ["get", "a3:d/large", tmp_path / "out", "--start", str(start)]
    output = command(*line, *([] if end is None else ["--end", str(end)]), "--json").json()
    expected = LARGE[start:end]
    assert (tmp_path / "out").read_bytes() == expected
    assert output == {"name": "d/large", "file": str(tmp_path / "out"), "bytes": len(expected)}
    assert (
        command(*line[:2], *line[3:], *([] if end is None else ["--end", str(end)])).out.encode() == expected
    )


def test_standard_input_is_stored_completely(command: CommandRunner, monkeypatch: pytest.MonkeyPatch) -> None:
    command("bucket", "create", "a9")
    command("block", "create", "v6", "10M")
    for line in (("put", "-", "a9:x"), ("block", "write", "v6", "-", "--offset", "5000")):
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(LARGE)))
        output = command(*line, "--json").json()
        assert output.get("size", output.get("bytes")) == len(LARGE)
    assert command("cat", "a9:x", "a9:x").out.encode() == LARGE * 2
    output = command("block", "read", "v6").out.encode()
    assert output == bytes(5_000) + LARGE + bytes(10 * MiB - len(LARGE) - 5_000)
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b"x" * 5_001)))
    command("block", "write", "v6", "-", "--offset", str(10 * MiB - 5_000), code=64)


def test_get_writes_to_destination_and_creates_directories(
    command: CommandRunner, file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    command("bucket", "create", "a4")
    command("put", file, "a4")  # The object is named after the file.
    command("put", file, "a4:2026/it's a report.txt")
    command("put", file, "a4:..")
    assert command("ls", "-r", "a4").out.splitlines() == ["..", "2026/it's a report.txt", "file"]
    output = command("get", "a4:2026/it's a report.txt", "new/folder/").out
    assert mentions(output, "new/folder/it's a report.txt", "2.0 KiB")
    assert (tmp_path / "new" / "folder" / "it's a report.txt").read_bytes() == file.read_bytes()
    assert command("get", "a4:file", "over/there", "--json").json()["file"] == "over/there"
    assert "file name" in command("get", "a4:..", "new", code=64).err
    command("get", "a4:..", "new/dots")
    command("cp", "a4:file", "copied")
    assert (tmp_path / "new" / "dots").read_bytes() == (tmp_path / "copied").read_bytes() == file.read_bytes()
    file.write_bytes(b"new")
    command("put", file, "a4:file")
    command("get", "a4:file", "copied")  # Overwrite the existing file.
    assert (tmp_path / "copied").read_bytes() == b"new"
    assert not list(tmp_path.rglob(".*"))


def test_cat_and_rm_accept_several_objects(command: CommandRunner, file: Path) -> None:
    for name in ("a5", "a5b"):
        command("bucket", "create", name)
    for address, content in (("a5:x", b"one "), ("a5b:x", b"two "), ("a5b:y", b"three ")):
        file.write_bytes(content)
        command("put", file, address)
    command("snapshot", "create", "a5@s")
    command("rm", "a5:x", "a5b:x")
    assert command("cat", "a5b:y", "a5@s:x", "a5b:y").out == "three one three "
    assert command("ls", "-r", "a5").out + command("ls", "-r", "a5b").out == "y\n"
    for name in ("z1", "z2"):
        command("put", file, f"a5:{name}")
    output = command("rm", "a5:z1", "a5:no", "a5b:neither", "a5:z2", code=66).err
    assert mentions(output, "'no'", "'a5'", "2", "2", "deleted")  # two are missing, and two were deleted
    for name in ("d/1", "d/2", "dx", "d"):
        command("put", file, f"a5:{name}")
    assert mentions(command("rm", "-r", "a5:d", "a5b:", "--yes").out, "3")
    assert command("ls", "-r", "a5").out.split() == ["d", "dx"]
    assert command("rm", "a5:d", "a5:dx", "--json").json() == {"deleted": 2, "undoable": ANY}


def test_buckets_are_listed_with_policy_and_parent(command: CommandRunner, file: Path) -> None:
    policy = "replicated(1,domain=disk)"
    created = command("bucket", "create", "a6", "--policy", "replicated(1)")
    assert mentions(created.out, "a6", command("bucket", "show", "a6", "--json").json()["policy"])
    assert command("bucket", "create", "a6b", "--json").json() == {"name": "a6b", "policy": policy}
    command("put", file, "a6b:x")
    command("snapshot", "create", "a6b@s")
    assert mentions(command("snapshot", "clone", "a6b@s", "a6c").out, "a6c", "a6b@s")
    listed = cells(command("bucket", "list").out)
    assert listed[0] == ["BUCKET", "POLICY", "CLONE OF"]
    assert ["a6b", policy] in listed
    assert ["a6c", policy, "a6b@s"] in listed
    output = dict(line for line in cells(command("bucket", "show", "a6b", "--all").out) if len(line) == 2)
    result = command("bucket", "show", "a6b", "--json").json()
    assert (output["name"], output["policy"], output["snapshots"], output["clones"]) == (
        "a6b",
        policy,
        "s",
        "1",
    )
    assert (result["snapshots"], result["clone_of"], result["is_flattening"]) == (["s"], "", False)
    assert ["snapshots", "none"] in cells(command("bucket", "show", "a6").out)
    assert mentions(command("bucket", "delete", "a6c", "--yes").out, "a6c")
    assert "a6c" not in command("ls").out.split()
    assert "a6b" in command("ls").out.split()


def test_snapshot_list_shows_time_and_unique_bytes(
    command: CommandRunner, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    command("bucket", "create", "a7")
    command("put", file, "a7:x")
    assert mentions(command("snapshot", "create", "a7@one").out, "a7@one")
    command("rm", "a7:x")
    command("put", file, "a7:y")
    created = command("snapshot", "create", "a7@two", "--json").json()
    assert mentions(command("snapshot", "hold", "a7@two").out, "a7@two", "hold")
    first, second = command("snapshot", "list", "a7", "--json").json()["snapshots"]
    assert {**second, "bucket": "a7"} == {**created, "held": True, "only_bytes": 0}
    assert (first["name"], first["held"], first["only_bytes"]) == ("one", False, 2_000)
    assert cells(command("snapshot", "list", "a7").out) == [
        ["SNAPSHOT", "TAKEN", "SEQUENCE", "UNIQUE", "HELD"],
        ["one", local(first["created"]), str(first["sequence"]), "2.0 KiB"],
        ["two", local(second["created"]), str(second["sequence"]), "0 B", "held"],
    ]
    assert mentions(command("snapshot", "release", "a7@two").out, "a7@two")
    monkeypatch.setattr(snapshot_commands, "NAMES_COMPARED_MAX", 1)
    assert [
        entry["only_bytes"] for entry in command("snapshot", "list", "a7", "--json").json()["snapshots"]
    ] == [None] * 2
    assert cells(command("snapshot", "list", "a7").out)[1][3] == "-"
    assert cells(command("snapshot", "list", "a7", "--space").out)[1][3] == "2.0 KiB"
    assert mentions(command("snapshot", "delete", "a7@one", code=64).err, "a7@one", "2.0 KiB", "--yes")
    monkeypatch.setattr(snapshot_commands, "NAMES_COMPARED_MAX", 0)
    question = command("snapshot", "delete", "a7@one", code=64).err
    assert mentions(question, "a7@one", "--yes")
    assert not any(mentions(question, unit) for unit in ("B", "KiB"))
    assert command("snapshot", "delete", "a7@one", "a7@one", "--yes", "--json").json() == {
        "bucket": "a7", "deleted": "one", "freed_bytes_max": None,
    }  # fmt: skip
    monkeypatch.undo()


def test_log_lists_versions_with_times_and_snapshots(command: CommandRunner, file: Path) -> None:
    command("bucket", "create", "a8")
    old = command("put", file, "a8:x", "--json").json()
    for name in ("one", "two"):
        command("snapshot", "create", f"a8@{name}")
    command("rm", "a8:x")
    taken = command("snapshot", "create", "a8@three", "--json").json()["created"]
    file.write_bytes(b"now")
    new = command("put", file, "a8:x", "--json").json()
    assert cells(command("log", "a8:x").out) == [
        ["MODIFIED", "SIZE", "ETAG", "SEEN IN"],
        [local(new["modified"]), "3 B", new["etag"], "now"],
        [f"before {local(taken)}", "deleted", "-", "@three"],
        [local(old["modified"]), "2.0 KiB", old["etag"], "@one to @two (2 snapshots)"],
    ]
    result = command("log", "a8:x", "--json").json()
    assert result["name"] == "x"
    current, gone, previous = result["versions"]
    assert current == {
        "object": new, "current": True, "snapshots": 0, "first_snapshot": "", "last_snapshot": "",
        "first_taken": 0,
    }  # fmt: skip
    assert gone == {
        "object": None, "current": False, "snapshots": 1, "first_snapshot": "three", "last_snapshot": "three",
        "first_taken": taken,
    }  # fmt: skip
    assert (previous["object"], previous["first_snapshot"], previous["last_snapshot"]) == (old, "one", "two")


# --- virtual disks


def test_devices_are_listed_and_described(command: CommandRunner, file: Path) -> None:
    policy = "replicated(1,domain=disk)"
    assert mentions(command("block", "create", "v1", "6M").out, "v1", "6.0 MiB", policy)
    for written, n_bytes in (
        ("8K", 8 * KiB),
        ("4096", 4 * KiB),
        ("1MiB", MiB),
        ("2gb", 2 << 30),
        ("3T", 3 << 40),
    ):
        created = command("block", "create", "v2", written, "--json")
        assert created.err == ""  # Smaller sizes print a hint that GiB was probably meant.
        assert created.json() == {
            "name": "v2", "size_bytes": n_bytes, "policy": policy,
        }  # fmt: skip
        assert mentions(command("block", "delete", "v2", "--yes").out, "v2")
    assert command("block", "write", "v1", file, "--offset", "1M", "--json").json() == {
        "name": "v1", "offset": MiB, "bytes": 2_000,
    }  # fmt: skip
    created = command("block", "snapshot", "create", "v1@one", "--json").json()
    assert (created["device"], created["name"], created["size_bytes"]) == ("v1", "one", 6 * MiB)
    assert mentions(command("block", "resize", "v1", "8M").out, "v1", "8.0 MiB")
    assert mentions(command("block", "snapshot", "create", "v1@two").out, "v1@two")
    command("snapshot", "clone", "v1@one", "v3")
    listed = cells(command("block", "list").out)
    assert listed[0] == ["DEVICE", "SIZE", "POLICY", "CLONE OF"]
    assert ["v1", "8.0 MiB", policy] in listed
    assert ["v3", "6.0 MiB", policy, "v1@one"] in listed
    snapshots = cells(command("block", "snapshot", "list", "v1").out)
    assert snapshots[0] == ["SNAPSHOT", "TAKEN", "SIZE", "HELD"]
    assert snapshots[1] == ["one", local(created["created"]), "6.0 MiB"]
    assert (snapshots[2][0], snapshots[2][2]) == ("two", "8.0 MiB")
    result = command("block", "show", "v1", "--json").json()
    assert (result["name"], result["policy"], result["size_bytes"], result["clone_of"]) == (
        "v1",
        policy,
        8 * MiB,
        "",
    )
    assert result["snapshots"] == ["one", "two"]
    output = dict(line for line in cells(command("block", "show", "v1").out) if len(line) == 2)
    assert (output["size"], output["snapshots"]) == ("8.0 MiB", "one, two")
    assert mentions(command("block", "snapshot", "together", "v1@both", "v3@both").out, "v1@both", "v3@both")
    assert mentions(command("block", "snapshot", "delete", "v1@both", "--yes").out, "v1@both")
    assert [entry[0] for entry in cells(command("block", "snapshot", "list", "v3").out)[1:]] == ["both"]


def test_block_diff_lists_changed_ranges(command: CommandRunner, file: Path) -> None:
    command("block", "create", "v4", "64K")
    file.write_bytes(b"x" * 12 * KiB)
    command("block", "write", "v4", file)
    command("block", "snapshot", "create", "v4@one")
    command("block", "write", "v4", file, "--offset", "16K")
    assert mentions(
        command("block", "discard", "v4", "--offset", "0", "--length", "8K", "--yes").out,
        "8.0 KiB",
        "v4",
    )
    command("block", "snapshot", "create", "v4@two")
    command("block", "discard", "v4", "--offset", "8K", "--length", "4K", "--yes")
    expected = [["zeroed", "0", "8,192"], ["written", "16,384", "12,288"]]
    *lines, total = command("block", "diff", "v4@one", "v4@two").out.splitlines()
    assert [line.split() for line in lines] == expected
    assert total == "12.0 KiB written, 8.0 KiB zeroed."
    assert command("block", "diff", "v4@one").out.splitlines()[-1] == "12.0 KiB written, 12.0 KiB zeroed."


def expected_device() -> bytearray:
    """Return about 12 MiB: some data, an empty piece, then data up to the last 100 bytes."""
    content = bytearray(12 * MiB + 300)
    content[5_000:9_000] = LARGE[:4_000]
    content[8 * MiB + 10 : 12 * MiB + 200] = LARGE[: 4 * MiB + 190]
    return content


@pytest.mark.parametrize(
    ("offset", "length"),
    [
        (0, None),
        (4_999, 3 * MiB),
        (5 * MiB, 2 * MiB),
        (8 * MiB, 4 * MiB + 250),
        (12 * MiB + 190, None),
        (7, 0),
    ],
)
@pytest.mark.parametrize("to_file", [True, False])
def test_block_read_returns_range_including_zeros(
    command: CommandRunner, tmp_path: Path, offset: int, length: int | None, to_file: bool
) -> None:
    content = expected_device()
    if "v5" not in command("block", "list").out.split():
        command("block", "create", "v5", str(len(content)))
        (tmp_path / "in").write_bytes(content)
        assert mentions(command("block", "write", "v5", tmp_path / "in").out, "12.0 MiB", "v5")
    expected = content[offset:] if length is None else content[offset : offset + length]
    options = ["--offset", str(offset), *([] if length is None else ["--length", str(length)])]
    if to_file:
        (tmp_path / "out").write_bytes(b"x" * 20_000)  # which is overwritten
        output = command("block", "read", "v5", tmp_path / "out", *options, "--json").json()
        assert output == {"name": "v5", "file": str(tmp_path / "out"), "bytes": len(expected)}
        assert (tmp_path / "out").read_bytes() == expected
    else:
        assert command("block", "read", "v5", *options).out.encode() == expected


def test_device_snapshot_keeps_size_after_resize(command: CommandRunner, tmp_path: Path) -> None:
    command("block", "create", "v18", str(2 * MiB))
    (tmp_path / "in").write_bytes(LARGE[: 2 * MiB])
    command("block", "write", "v18", tmp_path / "in")
    command("block", "snapshot", "create", "v18@before")
    command("block", "resize", "v18", str(MiB), "--yes")
    command("block", "read", "v18@before", tmp_path / "out")
    assert (tmp_path / "out").read_bytes() == LARGE[: 2 * MiB]
    command("block", "read", "v18", tmp_path / "out")
    assert (tmp_path / "out").read_bytes() == LARGE[:MiB]


def test_sparse_file_round_trips_through_device(command: CommandRunner, tmp_path: Path) -> None:
    command("block", "create", "v7", "20M")
    (tmp_path / "full").write_bytes(b"x" * 20 * MiB)
    command("block", "write", "v7", tmp_path / "full")
    with (tmp_path / "holes").open("wb") as file:
        file.seek(9 * MiB + 5)
        file.write(b"data")
        file.truncate(19 * MiB)
    command("block", "write", "v7", tmp_path / "holes")
    command("block", "read", "v7", tmp_path / "out")
    assert (tmp_path / "out").read_bytes() == (tmp_path / "holes").read_bytes() + b"x" * MiB
    assert (tmp_path / "out").stat().st_blocks * 512 < 3 * MiB


def test_standard_output_carries_only_content(command: CommandRunner, file: Path) -> None:
    command("bucket", "create", "a10")
    command("block", "create", "v8", "2000")
    command("put", file, "a10:x")
    command("block", "write", "v8", file)
    for line in (
        ("get", "a10:x"),
        ("get", "a10:x", "-"),
        ("cat", "a10:x"),
        ("cp", "a10:x", "-"),
        ("block", "read", "v8"),
    ):
        for options in ([], ["--json"]):
            output = command(*line, *options)
            assert (output.out.encode(), output.err) == (file.read_bytes(), ""), line
