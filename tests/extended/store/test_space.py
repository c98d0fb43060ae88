"""The disk usage of an embedded store is proportional to its content, plus a reserve for deletes."""

from pathlib import Path

import pytest

import blockstore
from blockstore.ids import KiB, MiB
from blockstore.node.disk import reserved_slots

N_KEPT = reserved_slots.N_RESERVED


@pytest.fixture(autouse=True)
def without_room_for_deleting(monkeypatch):
    monkeypatch.setattr(reserved_slots, "N_RESERVED", 0)


def taken(directory: Path) -> int:
    try:
        return sum(path.lstat().st_blocks * 512 for path in directory.rglob("*"))
    except FileNotFoundError:  # An open store has just renamed a new slot file.
        return taken(directory)


def test_one_small_object_takes_little_and_each_further_volume_less(tmp_path):
    with blockstore.open(tmp_path / "data") as store:
        store.create_bucket("first").put("a", b"12345")
    baseline = taken(tmp_path)
    assert baseline <= 3 * MiB
    with blockstore.open(tmp_path / "data") as store:
        first = store.bucket("first")
        first.snapshot("s")
        for number in range(4):
            store.create_bucket(f"bucket-{number}").put("a", b"12345")
            store.create_block_device(f"device-{number}", 1 << 30).write(0, b"12345")
            first.clone("s", f"clone-{number}").put("b", b"12345")
        open_still = taken(tmp_path)
    assert open_still - baseline <= 12 * MiB
    assert taken(tmp_path) - baseline <= 6 * MiB


def test_a_program_that_puts_one_object_each_time_does_not_fill_the_disk(tmp_path):
    with blockstore.open(tmp_path / "data") as store:
        store.create_bucket("b").put("start", b"12345")
    before = taken(tmp_path)
    for number in range(60):
        with blockstore.open(tmp_path / "data") as store:
            store.bucket("b").put(f"{number}", b"%d" % number)
    assert taken(tmp_path) - before <= 2 * MiB
    assert len(list((tmp_path / "data").glob("disk-1/fragments/*"))) < 45
    with blockstore.open(tmp_path / "data") as store:
        bucket = store.bucket("b")
        assert [bucket.get(f"{number}") for number in range(60)] == [b"%d" % number for number in range(60)]


def test_disk_usage_is_close_to_the_data_size(tmp_path):
    value = bytes(range(256)) * 400
    with blockstore.open(tmp_path / "data") as store:
        bucket = store.create_bucket("b")
        for number in range(300):
            bucket.put(f"{number}", value)
    n_bytes = 300 * len(value)
    assert taken(tmp_path) <= 1.1 * n_bytes + 3 * MiB
    with blockstore.open(tmp_path / "data") as store:
        assert store.bucket("b").get("299") == value
        assert taken(tmp_path) <= 1.1 * n_bytes + 3 * MiB + 512 * KiB


def test_delete_reserve_takes_a_few_mib(tmp_path, monkeypatch):
    monkeypatch.setattr(reserved_slots, "N_RESERVED", N_KEPT)
    for _ in range(3):
        with blockstore.open(tmp_path / "data") as store:
            store.create_bucket("b", exist_ok=True).put("a", b"12345")
    assert taken(tmp_path) <= 18 * MiB
