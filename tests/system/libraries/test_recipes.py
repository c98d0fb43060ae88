"""The training guide's recipes for polars and webdataset."""

from __future__ import annotations

from functools import partial

import pytest

from tests.support.doc_examples import load_function

polars = pytest.importorskip("polars", reason="`make programs` installs polars")
pytest.importorskip("webdataset", reason="`make programs` installs webdataset")
torch = pytest.importorskip("torch", reason="`make programs` installs torch")

recipe = partial(load_function, "docs/guides/training.md")


def test_polars_scans_the_tables_that_it_wrote(fs, folder):
    frame = polars.DataFrame({"n": range(1_000), "label": ["cat", "dog"] * 500})
    for index, part in enumerate(frame.iter_slices(400)):
        recipe("write_table")(fs, f"{folder}/{index}.parquet", part)
    is_cat = polars.col("label") == "cat"
    assert recipe("scan_tables")(fs, folder).filter(is_cat).sort("n").collect().equals(frame.filter(is_cat))


def import_recipe(_worker):
    """Do what a worker does when it imports the program's main module."""
    recipe("read_shards")


@pytest.mark.filterwarnings("ignore:This DataLoader will create")
def test_webdataset_workers_read_every_sample_once(fs, folder, location, monkeypatch):
    monkeypatch.setenv("BLOCKSTORE", location)
    samples = [{"__key__": f"{number:03d}", "bin": b"%d" % number * 999} for number in range(100)]
    for index in range(4):
        recipe("write_shard")(fs, f"{folder}/{index}.tar", samples[index::4])
    dataset = recipe("read_shards")(f"blockstore://{folder}/{{0..3}}.tar")
    loader = torch.utils.data.DataLoader(
        dataset,
        batch_size=None,
        num_workers=2,
        collate_fn=dict,
        worker_init_fn=import_recipe,
        multiprocessing_context="spawn",
    )
    seen = sorted((sample["__key__"], sample["bin"]) for sample in loader)
    assert seen == [(sample["__key__"], sample["bin"]) for sample in samples]
