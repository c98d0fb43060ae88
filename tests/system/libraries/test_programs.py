"""Third-party data libraries on an embedded store and on a cluster. `make programs` installs them."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

import blockstore
from blockstore.daemon.local_cluster import LocalCluster
from tests.support.doc_examples import BLOCK
from tests.support.paths import ROOT

WANTED = "`make programs` installs it"
pandas = pytest.importorskip("pandas", reason=WANTED)
dataset = pytest.importorskip("pyarrow.dataset", reason=WANTED)
zarr = pytest.importorskip("zarr", reason=WANTED)
datasets = pytest.importorskip("datasets", reason=WANTED)
duckdb = pytest.importorskip("duckdb", reason=WANTED)

import fsspec  # noqa: E402
import numpy  # noqa: E402

FRAME = pandas.DataFrame({"year": [2025, 2025, 2026], "n": [1, 2, 3]})


@pytest.fixture(scope="module", params=["embedded", "cluster"])
def options(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict]:
    """The fsspec storage options for the store."""
    directory = tmp_path_factory.mktemp("store")
    if request.param == "embedded":
        yield {"store": str(directory / "store")}
        fsspec.get_filesystem_class("blockstore").clear_instance_cache()
        return
    with LocalCluster.create(directory, 3, security="tls") as running:
        yield {"store": running.location, "credentials": str(running.credentials)}


@pytest.fixture(scope="module", params=["bucket", "file_tree"])
def volume(request: pytest.FixtureRequest, options: dict) -> Iterator[str]:
    name = request.param.replace("_", "-")
    with blockstore.open(options["store"], credentials=options.get("credentials")) as store:
        getattr(store, f"create_{request.param}")(name)
        yield f"blockstore://{name}"


def test_fsspec_guide_examples_run(tmp_path, monkeypatch):
    monkeypatch.setenv("BLOCKSTORE", str(tmp_path / "store"))
    fsspec.filesystem("blockstore").mkdir("train")
    shown = [text for language, text in BLOCK.findall((ROOT / "docs/guides/fsspec.md").read_text())]
    assert len(shown) == 2
    for text in shown:
        exec(text, {})
    assert len(fsspec.filesystem("blockstore").find("train")) == 3
    fsspec.get_filesystem_class("blockstore").clear_instance_cache()


def test_pandas(volume, options):
    for kind in ("csv", "parquet"):
        path = f"{volume}/frame.{kind}"
        write = getattr(FRAME, f"to_{kind}")
        write(path, index=False, storage_options=options)
        assert getattr(pandas, f"read_{kind}")(path, storage_options=options).equals(FRAME)


def test_a_snapshot_of_parquet_files(volume, options):
    FRAME.to_parquet(f"{volume}/part.parquet", storage_options=options)
    name = volume.removeprefix("blockstore://")
    with blockstore.open(options["store"], credentials=options.get("credentials")) as store:
        (store.bucket(name) if name == "bucket" else store.file_tree(name)).snapshot("v1")
    FRAME[:1].to_parquet(f"{volume}/part.parquet", storage_options=options)
    assert pandas.read_parquet(f"{volume}@v1/part.parquet", storage_options=options).equals(FRAME)


def test_parquet_with_partitions(volume, options):
    FRAME.to_parquet(f"{volume}/parts", partition_cols=["year"], storage_options=options)
    fs = fsspec.filesystem("blockstore", **options)
    # pyarrow expects no scheme when given a file system
    path = f"{volume}/parts".removeprefix("blockstore://")
    partitioned = dataset.dataset(path, filesystem=fs, partitioning="hive")
    assert len(partitioned.files) == 2
    assert partitioned.to_table(filter=dataset.field("year") == 2025)["n"].to_pylist() == [1, 2]
    assert sorted(pandas.read_parquet(f"{volume}/parts", storage_options=options)["n"]) == [1, 2, 3]


def test_zarr(volume, options):
    values = numpy.arange(10_000).reshape(100, 100)
    array = zarr.create_array(
        f"{volume}/a.zarr", shape=(100, 100), chunks=(30, 30), dtype="i8", storage_options=options
    )
    array[:50] = values[:50]
    reopened = zarr.open_array(f"{volume}/a.zarr", mode="r", storage_options=options)
    assert (reopened[:50] == values[:50]).all()
    assert not reopened[60:].any()  # unwritten chunks do not exist


def test_zarr_name_with_brackets_leaves_other_arrays_alone(volume, options):
    for name in ("model1", "model6"):
        zarr.open(f"{volume}/{name}", mode="w", shape=(4,), dtype="i8", storage_options=options)[:] = 7
    zarr.open(f"{volume}/model[fp16]", mode="w", shape=(4,), dtype="i8", storage_options=options)[:] = 16
    for name, value in {"model1": 7, "model6": 7, "model[fp16]": 16}.items():
        assert list(zarr.open(f"{volume}/{name}", mode="r", storage_options=options)[:]) == [value] * 4


def test_datasets(volume, options, tmp_path):
    rows = datasets.Dataset.from_pandas(FRAME, preserve_index=False)
    rows.save_to_disk(f"{volume}/rows", storage_options=options)
    assert datasets.load_from_disk(f"{volume}/rows", storage_options=options).to_dict() == rows.to_dict()
    FRAME.to_parquet(f"{volume}/loaded/1.parquet", storage_options=options)
    loaded = datasets.load_dataset(
        "parquet", data_files=f"{volume}/loaded/*.parquet", storage_options=options, cache_dir=tmp_path
    )
    assert loaded["train"]["n"][:] == [1, 2, 3]


def test_duckdb(volume, options):
    FRAME.to_parquet(f"{volume}/duck/1.parquet", storage_options=options)
    with duckdb.connect() as connection:
        connection.register_filesystem(fsspec.filesystem("blockstore", **options))
        cursor = connection.execute(f"select sum(n) from read_parquet('{volume}/duck/*.parquet')")
        assert cursor.fetchone() == (6,)
        connection.execute(f"copy (select 7 as n) to '{volume}/duck/2.parquet'")
        cursor = connection.execute(f"select sum(n) from '{volume}/duck/2.parquet'")
        assert cursor.fetchone() == (7,)
