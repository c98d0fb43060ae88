"""Libraries that fail halfway replace nothing, and their unclosed files are stored or fail the program."""

from __future__ import annotations

import gc
import gzip
import io
import subprocess
import sys
import zipfile
from contextlib import closing

import pytest

from blockstore.api.internal import bridge_of
from blockstore.errors import InvalidRequest
from blockstore.objects.unclosed_files import close_unclosed_files

WANTED = "`make programs` installs it"
numpy = pytest.importorskip("numpy", reason=WANTED)
pandas = pytest.importorskip("pandas", reason=WANTED)
pyarrow = pytest.importorskip("pyarrow", reason=WANTED)
pytest.importorskip("pyarrow.parquet", reason=WANTED)
torch = pytest.importorskip("torch", reason=WANTED)

pytestmark = pytest.mark.filterwarnings("ignore::ResourceWarning")

TABLE = pyarrow.table({"n": [1, 2]})


class Poison:
    def __str__(self):
        raise KeyError

    def __reduce__(self):
        raise KeyError


def fail_parquet(fs, path):
    with pyarrow.parquet.ParquetWriter(path, TABLE.schema, filesystem=fs) as writer:
        writer.write(TABLE)
        raise KeyError


def fail_csv(fs, path, compression=None):
    frame = pandas.DataFrame({"n": [1, 2, Poison()]})
    options = {"store": fs.storage_options["store"]}
    frame.to_csv(f"blockstore://{path}", chunksize=1, compression=compression, storage_options=options)


def fail_with_file(save):
    def fail(fs, path):
        with closing(fs.open(path, "wb")) as file:
            save(file)

    return fail


def fail_zip(file):
    with zipfile.ZipFile(file, "w") as archive:
        archive.writestr("a", "1")
        raise KeyError


FAILURES = {
    "ParquetWriter": fail_parquet,
    "to_csv": fail_csv,
    "to_csv gzip": lambda fs, path: fail_csv(fs, path, "gzip"),
    "to_csv zip": lambda fs, path: fail_csv(fs, path, "zip"),
    "zipfile": fail_with_file(fail_zip),
    "numpy": fail_with_file(lambda file: numpy.savez(file, a=[1], b=[Poison()])),
    "torch": fail_with_file(lambda file: torch.save([torch.ones(2), Poison()], file)),
}


@pytest.mark.parametrize("library", FAILURES)
def test_a_failed_write_keeps_the_object(fs, folder, library):
    fs.pipe(f"{folder}/k", b"old")
    with pytest.raises(KeyError):
        FAILURES[library](fs, f"{folder}/k")
    gc.collect()
    assert fs.cat(f"{folder}/k") == b"old"
    close_unclosed_files(bridge_of(fs._store()))  # The exception was the only report.


def leave_parquet(where, **options):
    writer = pyarrow.parquet.ParquetWriter(where, TABLE.schema, **options)
    writer.write(TABLE)
    return writer


def read_parquet(file):
    return pyarrow.parquet.read_table(file)["n"].to_pylist()


UNCLOSED = {
    "ParquetWriter of a path": (lambda fs, path: leave_parquet(path, filesystem=fs), read_parquet),
    "ParquetWriter of a file": (lambda fs, path: leave_parquet(fs.open(path, "wb")), read_parquet),
    "numpy.save": (lambda fs, path: numpy.save(fs.open(path, "wb"), [1, 2]), numpy.load),
    "numpy.savez": (
        lambda fs, path: numpy.savez(fs.open(path, "wb"), a=[1, 2]),
        lambda f: numpy.load(f)["a"],
    ),
    "torch": (lambda fs, path: torch.save(torch.tensor([1, 2]), fs.open(path, "wb")), torch.load),
    "to_csv": (
        lambda fs, path: TABLE.to_pandas().to_csv(fs.open(path, "wb"), compression="gzip"),
        lambda file: pandas.read_csv(gzip.open(file))["n"],  # noqa: SIM115 - it is in memory
    ),
}


@pytest.mark.parametrize("ending", ["dropped", "cycle", "alive"])
@pytest.mark.parametrize("library", UNCLOSED)
def test_an_unclosed_file_is_stored_only_under_a_free_name(fs, folder, library, ending):
    write, read = UNCLOSED[library]
    fs.pipe(f"{folder}/taken", b"old")
    writers = [write(fs, f"{folder}/free"), write(fs, f"{folder}/taken")]
    if ending == "cycle":
        writers.append(writers)
    if ending != "alive":
        del writers
        gc.collect()
    with pytest.raises(InvalidRequest, match="/taken'"):
        close_unclosed_files(bridge_of(fs._store()))
    assert list(read(io.BytesIO(fs.cat(f"{folder}/free")))) == [1, 2]
    assert fs.cat(f"{folder}/taken") == b"old"


PROGRAM = """
import sys, fsspec, pyarrow, pyarrow.parquet
fs, table = fsspec.filesystem("blockstore", store=sys.argv[1]), pyarrow.table({"n": [1, 2]})
writer = pyarrow.parquet.ParquetWriter(sys.argv[2], table.schema, filesystem=fs)
writer.write(table)
assert sys.argv[3] == "succeed"
"""


def test_a_parquet_writer_that_is_open_at_exit(fs, location, folder):
    def run(ending):
        command = [sys.executable, "-c", PROGRAM, location, f"{folder}/k", ending]
        return subprocess.run(command, check=False, capture_output=True).returncode

    assert (run("fail"), fs.exists(f"{folder}/k")) == (1, False)
    assert run("succeed") == 0
    assert run("succeed") == 120
    assert read_parquet(io.BytesIO(fs.cat(f"{folder}/k"))) == [1, 2]
