"""Typical pyarrow usage. The first argument names a function; settings come from the environment."""

import os
import shutil
import sys
from pathlib import Path

import pyarrow
import pyarrow.fs

fs = pyarrow.fs.S3FileSystem(
    access_key=os.environ["AWS_ACCESS_KEY_ID"],
    secret_key=os.environ["AWS_SECRET_ACCESS_KEY"],
    region=os.environ["AWS_REGION"],
    endpoint_override=os.environ["AWS_ENDPOINT_URL"],
    allow_bucket_creation=True,
    allow_bucket_deletion=True,
    background_writes=False,
    connect_timeout=120,  # the defaults are too short for a busy machine
    request_timeout=120,
)


def send(folder, remote):
    pyarrow.fs.copy_files(folder, remote, destination_filesystem=fs)


def fetch(remote, folder):
    for info in fs.get_file_info(pyarrow.fs.FileSelector(remote, recursive=True)):
        if info.is_file:
            path = Path(folder, info.path.removeprefix(f"{remote}/"))
            path.parent.mkdir(parents=True, exist_ok=True)
            with fs.open_input_stream(info.path, compression=None) as source:
                path.write_bytes(source.read())


def upload(file, remote):
    with open(file, "rb") as source, fs.open_output_stream(remote) as target:
        shutil.copyfileobj(source, target)


def work(bucket):
    from pyarrow import dataset, parquet

    fs.create_dir(bucket)
    towns = ["Köln", "New York", "a+b", "100%"]
    table = pyarrow.table({"n": range(40_000), "town": towns * 10_000})
    parquet.write_to_dataset(table, f"{bucket}/visits", partition_cols=["town"], filesystem=fs)
    visits = dataset.dataset(f"{bucket}/visits", partitioning="hive", filesystem=fs)
    assert visits.to_table().sort_by("n").to_pydict() == table.to_pydict()
    assert visits.count_rows(dataset.field("town") == "Köln") == 10_000

    parquet.write_table(table, f"{bucket}/new.parquet", filesystem=fs, row_group_size=1000)
    fs.move(f"{bucket}/new.parquet", f"{bucket}/all ü+%.parquet")
    filtered = parquet.read_table(f"{bucket}/all ü+%.parquet", filesystem=fs, filters=[("n", ">=", 39_998)])
    assert filtered["town"].to_pylist() == towns[2:]
    fs.delete_dir(f"{bucket}/visits")
    assert [info.base_name for info in fs.get_file_info(pyarrow.fs.FileSelector(bucket))] == [
        "all ü+%.parquet"
    ]
    fs.delete_dir(bucket)
    assert fs.get_file_info(bucket).type == pyarrow.fs.FileType.NotFound


globals()[sys.argv[1]](*sys.argv[2:])
