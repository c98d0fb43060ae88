"""A new version never gets its data from a pack that is known to be damaged, or that deduplication reads."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from blockstore.backup.prune import prune
from blockstore.backup.run import BackupRun
from blockstore.backup.verify import schedule_repair, verify_files
from blockstore.codec.checksum import crc32c
from blockstore.ids import MiB
from tests.support.backup.fixtures import SECRET, BackupHarness, damage
from tests.support.command_line import CommandRunner, command

__all__ = ["command"]


def back_up_one_pack(bench: BackupHarness, n_bytes: int = MiB) -> tuple[bytes, Path]:
    value = random.Random(1).randbytes(n_bytes)
    bench.bucket.put("a", value)
    bench.back_up()
    [pack] = bench.directory.glob("packs/*/*")
    return value, pack


def verify(bench: BackupHarness) -> None:
    damaged = verify_files(bench.repository, read_data=True, on_progress=lambda *_: None)
    schedule_repair(bench.repository, damaged.keys())


@pytest.mark.parametrize("n_bytes", [MiB, 8 * MiB])
def test_deduplication_stores_again_what_is_damaged(bench: BackupHarness, n_bytes: int) -> None:
    value, pack = back_up_one_pack(bench, n_bytes)
    damage(pack)
    bench.bucket.delete("a")
    bench.bucket.put("renamed", value)
    bench.back_up()
    assert bench.content() == {"renamed": value}


def test_damage_found_by_deduplication_is_repaired_by_the_next_run(bench: BackupHarness) -> None:
    value, pack = back_up_one_pack(bench)
    damage(pack)
    bench.bucket.put("copy", value)
    bench.back_up()
    bench.back_up()
    assert bench.content() == {"a": value, "copy": value}


def test_truncated_pack_is_replaced_without_verify(bench: BackupHarness) -> None:
    value, pack = back_up_one_pack(bench)
    pack.write_bytes(pack.read_bytes()[:-1])
    bench.back_up()
    assert bench.content() == {"a": value}


def test_damage_is_remembered_until_the_pack_is_deleted(bench: BackupHarness) -> None:
    """The repaired version is pruned, so the next run builds on the damaged one again."""
    value, pack = back_up_one_pack(bench)
    [first] = bench.repository.versions()
    damage(pack)
    verify(bench)
    prune(bench.repository, [bench.back_up().path], now=True)
    bench.back_up()
    assert bench.content() == {"a": value}
    assert bench.back_up().n_read_bytes == 0
    prune(bench.repository, [first.path], now=True)
    assert not pack.exists()
    assert list(bench.files.list("damaged")) == []


def test_verify_then_run_repairs_unchanged_values(
    bench: BackupHarness, command: CommandRunner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The documented remedy for damage that a run cannot see."""
    monkeypatch.setenv("BLOCKSTORE_BACKUP_PASSPHRASE", SECRET)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    value, pack = back_up_one_pack(bench)
    damage(pack)
    command("backup", "verify", bench.directory, "--read-data", code=74)
    command("backup", "run", bench.directory, "--store", tmp_path / "store")
    assert bench.content() == {"a": value}
    command("backup", "prune", bench.directory, "--keep", "last=1", "--now", "--yes")
    command("backup", "verify", bench.directory, "--read-data")


def test_deduplication_distinguishes_values_with_equal_size_and_crc(bench: BackupHarness) -> None:
    bodies = [random.Random(seed).randbytes(MiB - 4) for seed in (1, 2)]
    first, second = (body + crc32c(body).to_bytes(4, "little") for body in bodies)
    assert crc32c(first) == crc32c(second)
    bench.bucket.put("a", first)
    bench.back_up()
    bench.bucket.put("b", second)
    bench.back_up()
    assert bench.content() == {"a": first, "b": second}


def test_intact_frames_of_a_truncated_pack_are_not_reused(bench: BackupHarness) -> None:
    value, pack = back_up_one_pack(bench, 2 * MiB)
    pack.write_bytes(pack.read_bytes()[:-1])
    bench.store.create_bucket("other").put("a", value[:MiB])
    assert BackupRun(bench.volume("other"), bench.repository).execute().n_stored_bytes > MiB


def test_intact_pack_that_is_being_vacated_is_not_reused(bench: BackupHarness) -> None:
    """Prune asks for this when a pack is mostly garbage; reusing the pack would keep it alive."""
    value, pack = back_up_one_pack(bench)
    [prints] = bench.directory.glob("prints/*")
    old_prints = prints.read_bytes()
    bench.repository.retire_packs("photos", [bytes.fromhex(pack.name)])
    assert bench.back_up().n_stored_bytes > MiB
    for path in bench.directory.glob("prints/*"):
        path.unlink()
    prints.write_bytes(old_prints)  # now only the old pack is known to have the value
    bench.bucket.put("b", value)
    assert bench.back_up().n_stored_bytes > MiB
