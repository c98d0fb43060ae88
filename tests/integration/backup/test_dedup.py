"""Backup deduplication, and its interaction with damage and concurrent prunes."""

from __future__ import annotations

import random
import threading

import pytest

from blockstore.backup import dedup
from blockstore.backup import prune as prune_module
from blockstore.backup.prune import prune
from blockstore.backup.repository import Repository
from blockstore.backup.run import BackupResult, BackupRun
from blockstore.backup.verify import schedule_repair, verify_files
from blockstore.ids import KiB, MiB
from tests.support.backup.fixtures import BackupHarness, damage
from tests.support.waiting import LIMIT_SECONDS


def damaged(bench: BackupHarness) -> dict[str, str]:
    return verify_files(bench.repository, read_data=True, on_progress=lambda *_: None)


def back_up_other(bench: BackupHarness) -> BackupResult:
    return BackupRun(bench.volume("other"), bench.repository).execute()


def test_a_renamed_object_is_not_stored_again(bench: BackupHarness) -> None:
    value = random.Random(1).randbytes(5 * MiB + 7)
    bench.bucket.put("old", value)
    assert bench.back_up().n_stored_bytes > len(value)
    bench.bucket.rename("old", "new")
    assert bench.back_up().n_stored_bytes == 0
    assert bench.content() == {"new": value}
    assert damaged(bench) == {}


def test_one_changed_byte_stores_one_piece(bench: BackupHarness) -> None:
    value = bytearray(random.Random(1).randbytes(9 * MiB + 7))
    bench.bucket.put("x", bytes(value))
    bench.back_up()
    value[5 * MiB + 9] ^= 1
    bench.bucket.put("x", bytes(value))
    assert MiB < bench.back_up().n_stored_bytes < MiB + KiB
    assert bench.content() == {"x": bytes(value)}


def test_copies_in_one_run_and_in_other_volumes_are_stored_once(
    bench: BackupHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dedup, "RECENT_MAX", 2)
    rng = random.Random(1)
    values = [rng.randbytes(size) for size in (3 * MiB + 1, 400 * KiB, 400 * KiB, 40 * KiB, 2 * KiB)]
    for number, value in enumerate(values):
        for name in (f"{number}", f"{number} copy", f"z{number}"):
            bench.bucket.put(name, value)
    n_bytes = sum(map(len, values))
    assert n_bytes < bench.back_up().n_stored_bytes < n_bytes + 4 * KiB
    assert bench.content() == bench.present()
    other = bench.store.create_bucket("other")
    for number, value in enumerate(values):
        other.put(f"{number}", value)
    assert back_up_other(bench).n_stored_bytes == 0
    assert damaged(bench) == {}


def test_damaged_fingerprints_cost_space_but_lose_no_data(bench: BackupHarness) -> None:
    value = random.Random(1).randbytes(MiB)
    bench.bucket.put("a", value)
    bench.back_up()
    [prints] = bench.directory.glob("prints/*")
    damage(prints)
    assert list(damaged(bench)) == [f"prints/{prints.name}"]
    bench.bucket.put("b", value)
    assert bench.back_up().n_stored_bytes > MiB
    assert damaged(bench) == {}, "the damaged one is replaced"
    bench.bucket.put("c", value)
    assert bench.back_up().n_stored_bytes == 0
    assert bench.content() == dict.fromkeys("abc", value)


def test_fingerprint_files_are_compacted(bench: BackupHarness) -> None:
    rng = random.Random(1)
    for number in range(9):
        bench.bucket.put(f"{number}", rng.randbytes(2 * KiB))
        bench.back_up()
    assert len(list(bench.files.list("prints"))) <= 4


def test_prune_deletes_fingerprints_of_deleted_packs(bench: BackupHarness) -> None:
    bench.bucket.put("a", random.Random(1).randbytes(MiB))
    first = bench.back_up().path
    bench.bucket.delete("a")
    bench.back_up()
    prune(bench.repository, [first], now=True)
    assert list(bench.files.list("packs")) == list(bench.files.list("prints")) == []


def test_pack_shared_by_volumes_is_not_vacated(bench: BackupHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    values = [random.Random(number).randbytes(400 * KiB) for number in range(9)]
    for number, value in enumerate(values):
        bench.bucket.put(f"{number}", value)
    bench.back_up()
    bench.store.create_bucket("other").put("a", values[0])
    back_up_other(bench)
    prune(bench.repository, [], now=True)
    assert list(bench.files.list("leave")) == []


def test_damaged_pack_is_not_reused(bench: BackupHarness) -> None:
    """This holds for the repairing run, and for later runs after the note about the pack is gone."""
    value = random.Random(1).randbytes(MiB)
    bench.bucket.put("a", value)
    bench.back_up()
    [pack] = bench.directory.glob("packs/*/*")
    damage(pack)
    schedule_repair(bench.repository, damaged(bench).keys())
    [prints] = bench.directory.glob("prints/*")
    for number in range(3):
        bench.bucket.put(f"z{number}", random.Random(number).randbytes(5 * KiB))
    bench.back_up()
    assert bench.content() == bench.present()
    for path in set(bench.directory.glob("prints/*")) - {prints}:
        path.unlink()
    assert prints.exists()
    bench.bucket.put("b", value)
    bench.back_up()
    assert bench.content() == bench.present()


def test_missing_pack_is_not_reused(bench: BackupHarness) -> None:
    value = random.Random(1).randbytes(MiB)
    bench.store.create_bucket("other").put("a", value)
    back_up_other(bench)
    [pack] = bench.directory.glob("packs/*/*")
    pack.unlink()
    bench.bucket.put("a", value)
    bench.back_up()
    assert bench.content() == {"a": value}


def test_run_retracts_a_version_whose_pack_is_pruned_concurrently(
    bench: BackupHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The second prune lists files before the run stores its listing, and versions before it publishes."""
    monkeypatch.setattr(prune_module, "GRACE_SECONDS", 0.0)
    value = random.Random(1).randbytes(MiB)
    other = bench.store.create_bucket("other")
    other.put("a", value)
    previous = back_up_other(bench).path
    bench.bucket.put("b", value)
    store_listing, publish, put_mark = Repository.store_listing, Repository.publish, Repository.put_mark
    has_looked, may_store, has_checked, may_publish = (threading.Event() for _ in range(4))

    def store_later(self, writer):
        if threading.current_thread() is run:
            has_looked.set()
            assert may_store.wait(LIMIT_SECONDS)
        return store_listing(self, writer)

    def publish_later(self, version):
        if threading.current_thread() is run:
            has_checked.set()
            assert may_publish.wait(LIMIT_SECONDS)
        return publish(self, version)

    def put_later(self, number, mark):
        if number == 2:
            may_store.set()
            assert has_checked.wait(LIMIT_SECONDS)
        return put_mark(self, number, mark)

    monkeypatch.setattr(Repository, "store_listing", store_later)
    monkeypatch.setattr(Repository, "publish", publish_later)
    monkeypatch.setattr(Repository, "put_mark", put_later)
    run = threading.Thread(target=bench.back_up)
    run.start()
    assert has_looked.wait(LIMIT_SECONDS)
    other.delete("a")
    back_up_other(bench)
    prune(bench.repository, [previous])
    assert prune(bench.repository, []).freed_bytes > MiB
    may_publish.set()
    run.join()
    assert bench.content() == {"b": value}
    assert damaged(bench) == {}


def test_duplicate_is_validated_against_the_mark_at_lookup_time(
    bench: BackupHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Partial versions are published and prunes run between the lookup of a duplicate and its use."""
    monkeypatch.setattr(prune_module, "GRACE_SECONDS", 0.0)
    rng = random.Random(1)
    value = rng.randbytes(3 * MiB)
    other = bench.store.create_bucket("other")
    other.put("a", value)
    previous = back_up_other(bench).path
    for number in range(5):
        bench.bucket.put(f"{number}", rng.randbytes(300 * KiB))
    bench.bucket.put("z", value)  # in the next batch
    publish, n_parts, freed = Repository.publish, 0, 0

    def prune_then(self, version):
        nonlocal n_parts, freed
        path = publish(self, version)
        if version.name == "photos" and n_parts < 4:
            n_parts += 1
            if n_parts == 1:
                other.delete("a")
                back_up_other(bench)
            freed += prune(bench.repository, [previous] if n_parts == 1 else []).freed_bytes
        return path

    monkeypatch.setattr(Repository, "publish", prune_then)
    bench.back_up(partial_seconds=0.0)
    assert freed > 3 * MiB
    assert bench.content() == bench.present()
