"""A new version never gets its data from a pack that is known to be damaged, or that deduplication reads."""

from __future__ import annotations

import random
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest

from blockstore.backup.prune import prune
from blockstore.backup.verify import schedule_repair, verify_files
from blockstore.backup.writing.run import BackupRun
from blockstore.codec.checksum import crc32c
from blockstore.errors import Corrupt, PermissionDenied
from blockstore.ids import MiB
from tests.support.backup.fixtures import SECRET, BackupHarness, damage
from tests.support.command_line import CommandRunner, command

__all__ = ["command"]


def back_up_one_pack(harness: BackupHarness, n_bytes: int = MiB) -> tuple[bytes, Path]:
    value = random.Random(1).randbytes(n_bytes)
    harness.bucket.put("a", value)
    harness.back_up()
    [pack] = harness.directory.glob("packs/*/*")
    return value, pack


def verify(harness: BackupHarness) -> None:
    damaged = verify_files(harness.repository, read_data=True, on_progress=lambda *_: None)
    schedule_repair(harness.repository, damaged.keys())


@pytest.mark.parametrize("n_bytes", [MiB, 8 * MiB])
def test_deduplication_stores_again_what_is_damaged(harness: BackupHarness, n_bytes: int) -> None:
    value, pack = back_up_one_pack(harness, n_bytes)
    damage(pack)
    harness.bucket.delete("a")
    harness.bucket.put("renamed", value)
    harness.back_up()
    assert harness.content() == {"renamed": value}


def test_damage_found_by_deduplication_is_repaired_by_the_next_run(harness: BackupHarness) -> None:
    value, pack = back_up_one_pack(harness)
    damage(pack)
    harness.bucket.put("copy", value)
    harness.back_up()
    harness.back_up()
    assert harness.content() == {"a": value, "copy": value}


def test_damage_found_by_a_restore_is_repaired_by_the_next_run(harness):
    value, pack = back_up_one_pack(harness)
    damage(pack)
    with pytest.raises(Corrupt):
        harness.content()
    harness.back_up()
    assert harness.content() == {"a": value}


def test_restore_reports_the_damage_if_it_cannot_record_it(harness, monkeypatch):
    _, pack = back_up_one_pack(harness)
    damage(pack)
    monkeypatch.setattr(type(harness.repository.files), "create", Mock(side_effect=PermissionDenied("No.")))
    with pytest.raises(Corrupt):
        harness.content()


def test_quick_verify_reports_recorded_damage_until_the_pack_is_intact(harness):
    _, pack = back_up_one_pack(harness)
    intact = pack.read_bytes()
    damage(pack)
    verify_quickly = partial(verify_files, harness.repository, read_data=False, on_progress=lambda *_: None)
    assert verify_quickly() == {}
    verify(harness)
    assert list(verify_quickly()) == [str(pack.relative_to(harness.directory))]
    pack.write_bytes(intact)
    assert verify_quickly() == {}


def test_truncated_pack_is_replaced_without_verify(harness: BackupHarness) -> None:
    value, pack = back_up_one_pack(harness)
    pack.write_bytes(pack.read_bytes()[:-1])
    harness.back_up()
    assert harness.content() == {"a": value}


def test_damage_is_remembered_until_the_pack_is_deleted(harness: BackupHarness) -> None:
    """The repaired version is pruned, so the next run builds on the damaged one again."""
    value, pack = back_up_one_pack(harness)
    [first] = harness.repository.versions()
    damage(pack)
    verify(harness)
    prune(harness.repository, [harness.back_up().path], now=True)
    harness.back_up()
    assert harness.content() == {"a": value}
    assert harness.back_up().n_read_bytes == 0
    prune(harness.repository, [first.path], now=True)
    assert not pack.exists()
    assert list(harness.files.list("damaged")) == []


def test_verify_then_run_repairs_unchanged_values(
    harness: BackupHarness, command: CommandRunner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The documented remedy for damage that a run cannot see."""
    monkeypatch.setenv("BLOCKSTORE_BACKUP_PASSPHRASE", SECRET)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    value, pack = back_up_one_pack(harness)
    damage(pack)
    command("backup", "verify", harness.directory, "--read-data", code=74)
    command("backup", "run", harness.directory, "--store", tmp_path / "store")
    assert harness.content() == {"a": value}
    command("backup", "prune", harness.directory, "--keep", "last=1", "--now", "--yes")
    command("backup", "verify", harness.directory, "--read-data")


def test_deduplication_distinguishes_values_with_equal_size_and_crc(harness: BackupHarness) -> None:
    bodies = [random.Random(seed).randbytes(MiB - 4) for seed in (1, 2)]
    first, second = (body + crc32c(body).to_bytes(4, "little") for body in bodies)
    assert crc32c(first) == crc32c(second)
    harness.bucket.put("a", first)
    harness.back_up()
    harness.bucket.put("b", second)
    harness.back_up()
    assert harness.content() == {"a": first, "b": second}


def test_intact_frames_of_a_truncated_pack_are_not_reused(harness: BackupHarness) -> None:
    value, pack = back_up_one_pack(harness, 2 * MiB)
    pack.write_bytes(pack.read_bytes()[:-1])
    harness.store.create_bucket("other").put("a", value[:MiB])
    assert BackupRun(harness.volume("other"), harness.repository).execute().n_stored_bytes > MiB


def test_intact_pack_that_is_being_vacated_is_not_reused(harness: BackupHarness) -> None:
    """Prune asks for this when a pack is mostly garbage; reusing the pack would keep it alive."""
    value, pack = back_up_one_pack(harness)
    [prints] = harness.directory.glob("prints/*")
    old_prints = prints.read_bytes()
    harness.repository.retire_packs("photos", [bytes.fromhex(pack.name)])
    assert harness.back_up().n_stored_bytes > MiB
    for path in harness.directory.glob("prints/*"):
        path.unlink()
    prints.write_bytes(old_prints)  # now only the old pack is known to have the value
    harness.bucket.put("b", value)
    assert harness.back_up().n_stored_bytes > MiB
