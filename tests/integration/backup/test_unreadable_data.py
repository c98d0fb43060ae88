"""Unreadable data is reported and retried, and does not block the rest of a backup."""

from __future__ import annotations

import random
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

import blockstore
from blockstore.backup import prune as prune_module
from blockstore.backup.job import BackupJob, run_job
from blockstore.backup.prune import prune
from blockstore.backup.verify import verify_files
from blockstore.backup.volume import BackupVolume
from blockstore.errors import Corrupt, Unavailable
from blockstore.ids import KiB, MiB
from tests.support.backup.fixtures import SECRET, BackupHarness
from tests.support.command_line import CommandRunner, command

__all__ = ["command"]


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[blockstore.Store]:
    """A store that stays open, so that commands start quickly."""
    monkeypatch.setenv("BLOCKSTORE_BACKUP_PASSPHRASE", SECRET)
    monkeypatch.setenv("BLOCKSTORE", str(tmp_path / "store"))
    with blockstore.open(tmp_path / "store") as opened:
        yield opened


def flip(store: Path, *values: bytes) -> None:
    """Flip one bit of each value on the store's disk. A second call undoes the damage."""
    remaining = set(values)
    for path in store.glob("disk-*/fragments/*"):
        try:
            content = path.read_bytes()
        except FileNotFoundError:  # the store has renamed a temporary file
            continue
        for value in [candidate for candidate in remaining if candidate[101:200] in content]:
            remaining.remove(value)
            at = content.index(value[101:200]) - 1
            with path.open("r+b") as file:
                file.seek(at)
                file.write(bytes([content[at] ^ 4]))
    assert not remaining


def test_unreadable_objects_are_reported_and_retried(
    command: CommandRunner, store: blockstore.Store, tmp_path: Path
) -> None:
    location, rng = tmp_path / "repository", random.Random(1)
    small, large = rng.randbytes(200 * KiB), rng.randbytes(11 * MiB)
    content = {"1": b"1", "2": small, "3": rng.randbytes(100 * KiB), "4": large, "5": b"5"}
    for bucket in ("alpha", "beta", "gamma"):
        store.create_bucket(bucket).put("x", bucket.encode())
    for name, value in content.items():
        store.bucket("alpha").put(name, value)
    flip(tmp_path / "store", small, large)
    command("backup", "init", location)
    for _ in range(2):  # the second run sees no changes and must still report them
        output = command("backup", "run", location, code=74)
        assert "alpha:2: " in output.err
        assert "alpha:4: " in output.err
        assert len(re.findall(r"\b(?:alpha|beta|gamma):\S+: ", output.err)) == 2
    assert len(command("backup", "list", location, "--json").json()["versions"]) == 6
    assert "could not read" in command("backup", "verify", location, "--read-data", code=74).out
    assert command("backup", "restore", location, "alpha:5", "-").out == "5"
    output = command("backup", "restore", location, "alpha:", tmp_path / "out", code=74)
    assert " 2: " in output.err
    assert {path.name for path in (tmp_path / "out").iterdir()} == {"1", "3", "5", "x"}
    assert (tmp_path / "out" / "5").read_bytes() == b"5"
    output = command("backup", "rebuild", location, "--store", tmp_path / "new", "--json", code=74)
    assert output.lines()[-1]["incomplete"] == ["alpha"]
    flip(tmp_path / "store", small, large)  # undo the damage
    command("backup", "run", location)
    command("backup", "restore", location, "alpha:", tmp_path / "out")
    assert {name: (tmp_path / "out" / name).read_bytes() for name in content} == content


def test_device_and_tree_restore_without_their_unreadable_parts(
    command: CommandRunner, store: blockstore.Store, tmp_path: Path
) -> None:
    location, rng = tmp_path / "repository", random.Random(2)
    content = rng.randbytes(3 * MiB)
    texts = {name: rng.randbytes(300 * KiB) for name in "abc"}
    store.create_block_device("vm", 4 * MiB).write(0, content)
    home = store.create_file_tree("home")
    for name, text in texts.items():
        home.write(f"/{name}", text)
    flip(tmp_path / "store", content[MiB : 2 * MiB], texts["b"])
    command("backup", "init", location)
    command("backup", "run", location, code=74)
    output = command("backup", "restore", location, "vm:", tmp_path / "image", code=74)
    assert re.search(r"1,048,576 .*bytes.* 1,048,576", output.err)
    assert (tmp_path / "image").read_bytes() == content[:MiB] + bytes(MiB) + content[2 * MiB :] + bytes(MiB)
    output = command("backup", "restore", location, "home:", tmp_path / "home", code=74)
    assert " /b: " in output.err
    assert {path.name for path in (tmp_path / "home").iterdir()} == {"a", "c"}


def test_unavailable_volume_does_not_block_other_backups(
    command: CommandRunner, store: blockstore.Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    location = tmp_path / "repository"
    for bucket in ("alpha", "beta", "gamma"):
        store.create_bucket(bucket).put("x", bucket.encode())
    command("backup", "init", location)
    command("backup", "run", location)
    original = BackupVolume._run_in_session

    def refuse(self, work):
        async def refused(session):
            if session.name == "beta" and hasattr(self, "cluster"):
                raise Unavailable("Its nodes do not answer.")
            return await work(session)

        return original(self, refused)

    monkeypatch.setattr(BackupVolume, "_run_in_session", refuse)
    output = command("backup", "run", location, code=75)
    assert re.search(r"beta.*Its nodes do not answer", output.err)
    monkeypatch.setattr(BackupVolume, "_run_in_session", original)
    command("backup", "rebuild", location, "--store", tmp_path / "new")
    with blockstore.open(tmp_path / "new") as new:
        assert {view.name: new.bucket(view.name).get("x") for view in new.buckets()} == {
            name: name.encode() for name in ("alpha", "beta", "gamma")
        }


def test_backup_keeps_a_value_that_the_store_has_lost(
    harness: BackupHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The pack is mostly dead and would be vacated, but it may hold the last copy."""
    monkeypatch.setattr(prune_module, "GRACE_SECONDS", 0.0)
    rng = random.Random(1)
    for number in range(40):
        harness.bucket.put(str(number), rng.randbytes(20 * KiB))
    first = harness.back_up().path
    for number in range(37):
        harness.bucket.put(str(number), b"small now")
    content = harness.present()
    second = harness.back_up().path
    prune(harness.repository, [first])
    read = BackupVolume.read

    def refuse(self, keys, at):
        if b"38" in keys:
            raise Corrupt("Chunk 1.2.1", "too few of its fragments are sound")
        return read(self, keys, at)

    monkeypatch.setattr(BackupVolume, "read", refuse)
    assert [*harness.back_up().unread] == [b"38"]
    for _ in range(2):
        prune(harness.repository, [second])
    assert harness.content() == content
    assert verify_files(harness.repository, read_data=True, on_progress=lambda *_: None) == {}


def test_scheduled_backup_reports_damage_after_finishing(
    command: CommandRunner, store: blockstore.Store, tmp_path: Path
) -> None:
    location, value = tmp_path / "repository", random.Random(4).randbytes(100 * KiB)
    for bucket in ("alpha", "beta"):
        store.create_bucket(bucket).put("x", bucket.encode())
    store.bucket("alpha").put("bad", value)
    flip(tmp_path / "store", value)
    command("backup", "init", location)
    job = BackupJob(str(location), SECRET, {}, "daily=3", "UTC", 0, 0.0, str(tmp_path / "store"), "", ())
    with pytest.raises(Corrupt, match=r"alpha:bad .*backed up"):
        run_job(job)
    assert command("backup", "restore", location, "beta:x", "-").out == "beta"
    assert list(location.glob("marks/*")), "the prune also ran"
