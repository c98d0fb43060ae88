"""Effects, text output and JSON output of `blockstore block`, and which commands fence a writer."""

from __future__ import annotations

import io
import random
import re
import sys
import uuid
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

import blockstore
from blockstore.errors import TakenOver, Unavailable
from blockstore.ids import GiB, KiB, MiB, TiB
from blockstore.volume.maintenance import flatten, tasks
from blockstore_cli.volumes import block, clones
from tests.support.command_line import CommandRunner, command
from tests.support.embedded_store import directory, select_store

__all__ = ["command", "directory", "select_store"]

BLOCK = 4 * KiB
DATA = random.Random(1).randbytes(MiB)


@pytest.fixture
def store(command: CommandRunner, directory: Path) -> Iterator[blockstore.Store]:
    """The store, held open as another application would while the commands run."""
    with blockstore.open(directory) as opened:
        yield opened


@pytest.fixture
def device(store: blockstore.Store) -> blockstore.BlockDevice:
    """A device of 12 MiB + 100 bytes with data at 1 MiB + 5, a hole of over 8 MiB, and data at the end."""
    name = f"d-{uuid.uuid4().hex}"
    created = store.create_block_device(name, 12 * MiB + 100)
    created.write(MiB + 5, DATA)
    created.write(12 * MiB + 90, b"0123456789")
    return created


def set_stdin(monkeypatch: pytest.MonkeyPatch, data: bytes) -> None:
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(data)))


@pytest.mark.parametrize(
    ("text", "n_bytes"),
    [
        ("0", 0),
        ("4096", 4096),
        ("17b", 17),
        ("1K", KiB),
        ("512M", 512 * MiB),
        (" 10GiB ", 10 * GiB),
        ("10gb", 10 * GiB),
        ("64t", 64 * TiB),
    ],
)
def test_sizes_are_parsed_with_units(text: str, n_bytes: int) -> None:
    assert block.BYTES.convert(text, None, None) == n_bytes


@pytest.mark.parametrize("text", ["", "K", "-1", "1.5", "1.1K", "1 2", "٣", "1KK", "1X", "9" * 21, "0x10"])
def test_invalid_size_is_rejected(text: str) -> None:
    with pytest.raises(click.BadParameter, match=re.escape(repr(text))):
        block.BYTES.convert(text, None, None)


def test_create_reports_name_size_and_policy(command: CommandRunner) -> None:
    created = command("block", "create", "m1", "20M", "--policy", "replicated(1)")
    assert re.search(r"m1\b.*20\.0 MiB.*replicated\(1,domain=disk\)", created.out)
    assert created.err == ""
    small = command("block", "create", "m2", "20", "--json")
    assert (small.json()["name"], small.json()["size_bytes"]) == ("m2", 20)
    assert "`blockstore block resize m2 20G`" in small.err
    assert "block resize" not in command("block", "create", "m3", "4K").err
    assert "block resize m4 4095G" in command("block", "create", "m4", "4095").err


@pytest.mark.parametrize("offset", [0, 10, 5 * MiB + 3, 12 * MiB + 88])
@pytest.mark.parametrize("is_piped", [True, False])
def test_write_reports_byte_count(
    command: CommandRunner,
    store: blockstore.Store,
    device: blockstore.BlockDevice,
    is_piped: bool,
    offset: int,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    before = device.read(0, device.size)
    (tmp_path / "in").write_bytes(b"twelve bytes")
    source = "-" if is_piped else str(tmp_path / "in")
    for as_json in (True, False):
        set_stdin(monkeypatch, b"twelve bytes")
        arguments = ["block", "write", device.name, source, "--offset", str(offset)]
        result = command(*arguments, *(["--json"] if as_json else []))
        if as_json:
            assert result.json() == {"name": device.name, "offset": offset, "bytes": 12}
        else:
            assert re.search(rf"\b12 B .*{device.name}", result.out)
    now = store.block_device(device.name)
    assert now.read(0, now.size) == before[:offset] + b"twelve bytes" + before[offset + 12 :]


def test_out_of_range_write_does_not_fence_writer(
    command: CommandRunner, device: blockstore.BlockDevice, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "in").write_bytes(b"12345")
    at = str(device.size - 4)
    assert (
        f"{device.size:,}"
        in command("block", "write", device.name, tmp_path / "in", "--offset", at, code=64).err
    )
    set_stdin(monkeypatch, b"1")
    past = str(device.size + 1)
    assert f"{device.size:,}" in command("block", "write", device.name, "-", "--offset", past, code=64).err
    device.write(0, b"it goes on")


def test_read_returns_device_and_snapshot_contents(
    command: CommandRunner, device: blockstore.BlockDevice, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    device.snapshot("s")
    snapshot_image = device.read(0, device.size)
    device.discard(MiB, 2 * MiB)
    device.write(7 * MiB, b"later")
    current_image = device.read(0, device.size)
    for source, image in ((device.name, current_image), (f"{device.name}@s", snapshot_image)):
        for options, expected in (
            ([], image),
            (["--offset", "1M"], image[MiB:]),
            (["--offset", "1500K", "--length", "10M"], image[1500 * KiB : 1500 * KiB + 10 * MiB]),
            (["--length", "3"], image[:3]),
            (["--offset", str(len(image))], b""),
        ):
            out = tmp_path / "out"
            result = command("block", "read", source, out, *options, "--json").json()
            assert result == {"name": device.name, "file": str(out), "bytes": len(expected)}
            assert out.read_bytes() == expected
            with monkeypatch.context() as patched:
                stream = io.BytesIO()
                patched.setattr(sys, "stdout", io.TextIOWrapper(stream, write_through=True))
                assert command("block", "read", source, *options).out == ""
                assert stream.getvalue() == expected, (source, options)
    result = command("block", "read", device.name, tmp_path / "out", "--length", "2K")
    assert str(tmp_path / "out") in result.out
    assert "2.0 KiB" in result.out


@pytest.mark.parametrize("size", [5 * MiB, 20 * MiB])
def test_snapshot_is_read_at_its_original_size(
    command: CommandRunner, device: blockstore.BlockDevice, tmp_path: Path, size: int
) -> None:
    device.snapshot("s")
    snapshot_image = device.read(0, device.size)
    device.resize(size)
    command("block", "read", f"{device.name}@s", tmp_path / "out")
    assert (tmp_path / "out").read_bytes() == snapshot_image


def test_grow_keeps_writer_and_shrink_needs_confirmation(
    command: CommandRunner, device: blockstore.BlockDevice
) -> None:
    result = command("block", "resize", device.name, "16M", "--json").json()
    assert result == {"name": device.name, "size_bytes": 16 * MiB}
    device.write(15 * MiB, b"it goes on")
    assert "16.0 MiB" in command("block", "resize", device.name, "16M").out
    refused = command("block", "resize", device.name, "5M", code=64)
    assert "--yes" in refused.err
    assert "from 16.0 MiB to 5.0 MiB" in refused.err
    assert "block delete" in command("block", "resize", device.name, "0", "--yes", code=64).err
    device.write(15 * MiB, b"and on")
    command("block", "resize", device.name, "5M", "--yes")
    with pytest.raises(TakenOver):
        device.write(0, b"no more")
    assert command("block", "show", device.name, "--json").json()["size_bytes"] == 5 * MiB


def test_discard_needs_confirmation_and_reports_range(
    command: CommandRunner, store: blockstore.Store, device: blockstore.BlockDevice
) -> None:
    image = bytearray(device.read(0, device.size))
    arguments = ["block", "discard", device.name, "--offset", "1025K", "--length", "3000"]
    assert "2.9 KiB" in command(*arguments, code=64).err
    device.write(0, b"it goes on")
    image[:10] = b"it goes on"
    assert f"2.9 KiB of {device.name}" in command(*arguments, "--yes").out
    assert command(*arguments, "--yes", "--json").json() == {
        "name": device.name,
        "offset": 1025 * KiB,
        "bytes": 3000,
    }
    image[1025 * KiB : 1025 * KiB + 3000] = bytes(3000)
    assert store.block_device(device.name).read(0, device.size) == image


def test_diff_lists_ranges_and_totals(command: CommandRunner, device: blockstore.BlockDevice) -> None:
    name = device.name
    device.snapshot("a")
    device.discard(MiB, 8 * KiB)
    device.write(5 * MiB + 1, b"x" * BLOCK)
    device.write(12 * MiB + 99, b"x")
    device.snapshot("b")
    device.write(0, b"x")
    to_b = [
        {"change": "zeroed", "offset": MiB, "length": 2 * BLOCK},
        {"change": "written", "offset": 5 * MiB, "length": 2 * BLOCK},
        {"change": "written", "offset": 12 * MiB, "length": 100},
    ]
    totals = {"written_bytes": 2 * BLOCK + 100, "zeroed_bytes": 2 * BLOCK}
    assert command("block", "diff", f"{name}@a", f"{name}@b", "--json").lines() == [*to_b, totals]
    since = {"change": "written", "offset": 0, "length": BLOCK}
    totals["written_bytes"] += BLOCK
    assert command("block", "diff", f"{name}@a", "--json").lines() == [since, *to_b, totals]
    lines = command("block", "diff", f"{name}@b").out.splitlines()
    assert lines[0].split() == ["written", "0", "4,096"]
    assert lines[1:] == ["4.0 KiB written, 0 B zeroed."]
    assert command("block", "diff", f"{name}@b", f"{name}@b").out == "0 B written, 0 B zeroed.\n"


def test_diff_mentions_a_change_of_size(command: CommandRunner, device: blockstore.BlockDevice) -> None:
    name = device.name
    device.resize(128 * MiB)
    device.snapshot("big")
    device.resize(64 * MiB)
    device.snapshot("small")
    assert re.search(r"shrank from 128\S* MiB to 64\S* MiB", command("block", "diff", f"{name}@big").out)
    device.resize(128 * MiB)
    assert "grew" in command("block", "diff", f"{name}@small").out
    assert "shrank" in command("block", "diff", f"{name}@big", f"{name}@small").out


def test_snapshots_are_created_listed_and_deleted(
    command: CommandRunner, device: blockstore.BlockDevice, store: blockstore.Store
) -> None:
    name, size = device.name, device.size
    assert "no snapshots" in command("block", "snapshot", "list", name).out
    created = command("block", "snapshot", "create", f"{name}@one", "--json").json()
    assert (created["device"], created["name"], created["size_bytes"]) == (name, "one", size)
    device.resize(MiB)
    assert f"{name}@two" in command("block", "snapshot", "create", f"{name}@two").out
    store.create_block_device(f"{name}-b", 5)
    both = command("block", "snapshot", "together", f"{name}@both", f"{name}-b@both")
    assert f"{name}@both, {name}-b@both" in both.out
    listed = command("block", "snapshot", "list", name, "--json").json()
    assert listed["device"] == name
    assert [(snapshot["name"], snapshot["size_bytes"]) for snapshot in listed["snapshots"]] == [
        ("one", size),
        ("two", MiB),
        ("both", MiB),
    ]
    assert listed["snapshots"][0] == {
        key: created[key] for key in ("name", "sequence", "created", "held", "size_bytes")
    }
    lines = command("block", "snapshot", "list", name).out.splitlines()
    assert lines[0].split() == ["SNAPSHOT", "TAKEN", "SIZE", "HELD"]
    assert [(line.split()[0], line.split()[-2:]) for line in lines[1:]] == [
        ("one", ["12.0", "MiB"]),
        ("two", ["1.0", "MiB"]),
        ("both", ["1.0", "MiB"]),
    ]
    assert f"{name}@one" in command("block", "snapshot", "delete", f"{name}@one", code=64).err
    assert "snapshot 'none'" in command("block", "snapshot", "delete", f"{name}@none", code=66).err
    result = command("block", "snapshot", "delete", f"{name}@one", "--yes", "--json").json()
    assert result == {"device": name, "deleted": "one"}
    assert [snapshot.name for snapshot in device.snapshots()] == ["two", "both"]
    device.write(0, b"it goes on")


def test_devices_are_listed_and_shown(
    command: CommandRunner, device: blockstore.BlockDevice, store: blockstore.Store
) -> None:
    name = device.name
    device.snapshot("s")
    result = command("snapshot", "clone", f"{name}@s", f"{name}-c", "--json").json()
    assert (result["kind"], result["clone_of"]) == ("block", f"{name}@s")
    device.write(0, b"it goes on")
    devices = {entry["name"]: entry for entry in command("block", "list", "--json").json()["devices"]}
    assert devices[name] == {
        "name": name,
        "size_bytes": device.size,
        "policy": device.policy,
        "clone_of": "",
    }
    assert devices[f"{name}-c"] == {**devices[name], "name": f"{name}-c", "clone_of": f"{name}@s"}
    lines = [line.split() for line in command("block", "list").out.splitlines()]
    assert lines[0] == ["DEVICE", "SIZE", "POLICY", "CLONE", "OF"]
    assert [name, "12.0", "MiB", device.policy] in lines
    assert [f"{name}-c", "12.0", "MiB", device.policy, f"{name}@s"] in lines
    shown = command("block", "show", name, "--json").json()
    assert (shown["name"], shown["size_bytes"], shown["clone_of"]) == (name, device.size, "")
    assert (shown["snapshots"], shown["clones"], shown["is_flattening"]) == (["s"], 1, False)
    assert MiB < shown["allocated_bytes"] < MiB + 16 * KiB
    assert command("block", "show", f"{name}-c", "--json").json()["clone_of"] == f"{name}@s"
    refused = command("block", "delete", name, code=64).err
    assert re.search(rf"clones.*{name}-c\b.* 1\.0 MiB", refused, re.IGNORECASE)
    assert "--yes" in refused
    assert "clones" not in command("block", "delete", f"{name}-c", code=64).err.lower()
    assert name in command("block", "delete", name, "--yes").out
    assert store.block_device(f"{name}-c").read(MiB + 5, MiB) == DATA


def test_partly_created_device_is_listed_and_deleted(
    command: CommandRunner, store: blockstore.Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> bool:
        raise Unavailable("the power failed")

    with monkeypatch.context() as patched:
        patched.setattr("blockstore.devices.fencing.make_header", fail)
        with pytest.raises(Unavailable):
            store.create_block_device("half", MiB)
    assert ["half", "unfinished"] in [line.split()[:2] for line in command("block", "list").out.splitlines()]
    devices = [
        entry for entry in command("block", "list", "--json").json()["devices"] if entry["name"] == "half"
    ]
    assert [entry["size_bytes"] for entry in devices] == [0]
    assert "interrupted" in command("block", "show", "half", code=64).err
    assert "--yes" in command("block", "delete", "half", code=64).err
    assert command("block", "delete", "half", "--yes", "--json").json() == {"deleted": "half"}


def test_flatten_makes_clone_independent(
    command: CommandRunner, device: blockstore.BlockDevice, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("POLL_SECONDS", "TURN_POLL_SECONDS", "RETRY_SECONDS"):
        monkeypatch.setattr(flatten, name, 0.02)
    monkeypatch.setattr(tasks, "CHECKPOINT_POLL_SECONDS", 0.02)
    monkeypatch.setattr(clones, "POLL_SECONDS", 0.02)
    name = device.name
    device.snapshot("s")
    command("snapshot", "clone", f"{name}@s", f"{name}-c")
    result = command("block", "flatten", f"{name}-c")
    assert f"{name}-c is now independent" in result.out
    assert f"{name} is already independent" in command("block", "flatten", name).out
    assert command("block", "show", f"{name}-c", "--json").json()["clone_of"] == ""
    command("snapshot", "clone", f"{name}@s", f"{name}-d")
    result = command("block", "flatten", f"{name}-d", "--no-wait", "--json")
    assert result.json() == {"name": f"{name}-d", "clone_of": name + "@s"}


def test_set_policy_does_not_fence_writer(command: CommandRunner, device: blockstore.BlockDevice) -> None:
    policy = "replicated(1,domain=disk)"
    result = command("block", "set-policy", device.name, policy, "--json").json()
    assert result["name"] == device.name
    assert result["policy"] == policy
    device.write(0, b"it goes on")
