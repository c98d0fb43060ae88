"""Deleting a volume that has clones copies no data and does not interrupt writes to the clones."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

import blockstore
from blockstore.ids import MiB
from tests.integration.processes.test_full_store import limit, used_bytes
from tests.support.waiting import wait_for

IMAGE = os.urandom(30 * MiB)
N_CLONES = 6


def make_template(store: blockstore.Store) -> list[blockstore.BlockDevice]:
    device = store.create_block_device("template", len(IMAGE))
    device.write(0, IMAGE)
    device.snapshot("s")
    clones = [device.clone("s", f"clone-{number}") for number in range(N_CLONES)]
    write_all(clones, 0)
    return clones


def write_all(clones: list[blockstore.BlockDevice], offset: int) -> None:
    for clone in clones:
        clone.write(offset, clone.name.encode())


def check(clones: list[blockstore.BlockDevice], *offsets: int) -> None:
    for clone in clones:
        name, image = clone.name.encode(), bytearray(IMAGE)
        for offset in offsets:
            image[offset : offset + len(name)] = name
        assert clone.read(0, len(IMAGE)) == image


def test_deleting_a_template_copies_nothing(tmp_path: Path) -> None:
    with blockstore.open(tmp_path / "store") as store:
        clones = make_template(store)
        sharing = store.block_device("template").sharing()
        assert sharing.clones == tuple(clone.name for clone in clones)
        assert len(IMAGE) <= sharing.shared_bytes < 1.2 * len(IMAGE)
        assert sharing.copy_bytes == N_CLONES * sharing.shared_bytes
        before = used_bytes(tmp_path)
        store.delete_block_device("template")
        write_all(clones, MiB)
        views = store.block_devices()
        assert [(view.clone_of, view.is_flattening) for view in views] == [("template@s", False)] * N_CLONES
        check(clones, 0, MiB)
        assert used_bytes(tmp_path) <= before + 128 * MiB  # spare files for the next chunks
    with blockstore.open(tmp_path / "store") as store:
        check([store.block_device(f"clone-{number}") for number in range(N_CLONES)], 0, MiB)


def test_clones_stay_writable_on_nearly_full_store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with blockstore.open(tmp_path / "store") as store:
        names = [clone.name for clone in make_template(store)]
    limit(monkeypatch, tmp_path, used_bytes(tmp_path) + 150 * MiB)
    with blockstore.open(tmp_path / "store") as store:
        clones = [store.block_device(name, writable=True) for name in names]
        store.delete_block_device("template")
        for clone in clones:
            clone.flatten()
        offset = 0

        def write_and_fetch_reasons() -> set[object]:
            nonlocal offset
            offset = (offset + MiB) % (10 * MiB)
            write_all(clones, offset)  # This must not raise NoSpace.
            return {clone.facts()["flatten_waits_for"] for clone in clones}

        wait_for(write_and_fetch_reasons, lambda reasons: reasons == {"room"}, poll_seconds=0.01)
        assert all(clone.facts()["flattened_bytes"] == 0 for clone in clones)
        for clone in clones[1:]:
            store.delete_block_device(clone.name)
        limit(monkeypatch, tmp_path, 1 << 50)

        def write_and_count_volumes() -> int:
            clones[0].write(2 * MiB, b"meanwhile")
            return len(store.status().volumes)

        wait_for(write_and_count_volumes, lambda n: n == 1, "the removal of the template", poll_seconds=0.01)
        assert clones[0].read(len(IMAGE) - MiB, MiB) == IMAGE[-MiB:]
