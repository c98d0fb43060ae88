"""pandas and numpy use our file objects, not local files of the same name."""

from __future__ import annotations

import io

import pytest

from tests.api.fsspec.test_file_objects import NAME, WRITERS, open_readers, read_stored, volumes

__all__ = ["volumes"]


@pytest.mark.parametrize("writer", WRITERS)
def test_pandas_writes_parquet_into_the_file_object(volumes, fs, writer):
    pandas = pytest.importorskip("pandas")
    frame = pandas.DataFrame({"n": [1, 2, 3]})
    with WRITERS[writer](*volumes, fs) as file:
        frame.to_parquet(file)
    assert pandas.read_parquet(io.BytesIO(read_stored(writer, *volumes))).equals(frame)


@pytest.mark.parametrize("writer", WRITERS)
def test_numpy_writes_into_the_file_object(volumes, fs, writer):
    numpy = pytest.importorskip("numpy")
    with WRITERS[writer](*volumes, fs) as file:
        numpy.save(file, numpy.arange(5))
    assert list(numpy.load(io.BytesIO(read_stored(writer, *volumes)))) == [0, 1, 2, 3, 4]


@pytest.mark.parametrize("kind", ["parquet", "csv", "npy"])
def test_libraries_read_from_the_file_object(volumes, fs, kind):
    pandas, numpy = pytest.importorskip("pandas"), pytest.importorskip("numpy")
    frame, content = pandas.DataFrame({"n": [1, 2, 3]}), io.BytesIO()
    if kind == "npy":
        numpy.save(content, frame.to_records())
    else:
        getattr(frame, f"to_{kind}")(content)
    fs.pipe({f"{volume.name}/{NAME}": content.getvalue() for volume in volumes})
    read = numpy.load if kind == "npy" else getattr(pandas, f"read_{kind}")
    for file in open_readers(*volumes, fs, kind):
        with file:
            assert list(read(file)["n"]) == [1, 2, 3]
