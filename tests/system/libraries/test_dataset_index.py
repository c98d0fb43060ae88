"""Datasets take their names from the snapshot's index, in the released order."""

from __future__ import annotations

import json

import pytest

import blockstore
from blockstore.client.reads import snapshot_index
from tests.regression.released.sample_order import NAMES, PINNED, dataset_orders, fill

pytest.importorskip("torch", reason="`make programs` installs it")

from torch.utils.data import DataLoader

pytestmark = pytest.mark.filterwarnings("ignore:.*marker", "ignore:This DataLoader will create")


@pytest.fixture(scope="module")
def snapshot(store: blockstore.Store) -> blockstore.Snapshot:
    return fill(store)


@pytest.fixture(autouse=True)
def alone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("RANK", raising=False)
    monkeypatch.delenv("WORLD_SIZE", raising=False)


def test_released_orders_and_states_stay_valid(snapshot, tmp_path):
    pinned = json.loads(PINNED.read_text())["dataset"]
    pinned["state"]["sequence"] = snapshot.sequence  # It counts the journal records that filled this bucket.
    for source in (snapshot, snapshot.cached(tmp_path), snapshot.cached(prefix="train/")):
        assert dataset_orders(source, pinned["state"]) == pinned


@pytest.mark.parametrize("how", ["fork", "spawn"])
def test_workers_read_through_an_index_that_is_too_large_for_memory(snapshot, monkeypatch, tmp_path, how):
    monkeypatch.setattr(snapshot_index, "SPILL_BYTES", 1_000)
    monkeypatch.setattr(snapshot_index, "INDEX_BYTES_MAX", 2_000)
    monkeypatch.setattr(type(snapshot), "list", None)  # The names come from the index alone.
    dataset = snapshot.dataset(skip_markers=True, cache=tmp_path)
    assert dataset.names == sorted(name for name in NAMES if name[-1] != "/")
    loader = DataLoader(dataset, batch_size=None, num_workers=1, multiprocessing_context=how)
    assert sorted(map(tuple, loader)) == sorted((name, name.encode()) for name in NAMES if name[-1] != "/")
