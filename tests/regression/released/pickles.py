"""Loads and uses the pickles that `write_pickles.py` wrote."""

from __future__ import annotations

import dataclasses
import importlib.util
import pickle
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import blockstore
from blockstore import errors


class RelocatingUnpickler(pickle.Unpickler):
    def __init__(self, file: Any, directory: Path) -> None:
        super().__init__(file)
        self._directory = str(directory)

    def persistent_load(self, pid: tuple[bool, list[str]]) -> str | Path:
        is_path, parts = pid
        text = self._directory.join(parts)
        return Path(text) if is_path else text


def _reads_object(source: Any) -> bool:
    return bool(source.get("a") == b"cat")


def _commits(batch: Any) -> bool:
    batch.put("new", b"x")
    return [info.name for info in batch.commit()] == ["new"]


CHECKS: dict[str, Callable[[Any], object]] = {
    "store": lambda store: _reads_object(store.bucket("b")),
    "bucket": _reads_object,
    "bound_method": lambda get: get("a") == b"cat",
    "snapshot": _reads_object,
    "cached_snapshot": _reads_object,
    "cached_snapshot_file": _reads_object,
    "samples": lambda samples: dict(pair for batch in samples for pair in batch)["a"] == b"cat",
    "dataset": lambda dataset: dict(iter(dataset))["a"] == b"cat",
    "indexed_dataset": lambda dataset: dataset[0] == ("a", b"cat"),
    "labelled_dataset": lambda dataset: list(dataset) == [("cats/1.jpg", b"cat", 0)],
    "grouped_dataset": lambda dataset: list(dataset[0][1].values()) == [b"cat", b"cat"],
    "mixed_dataset": lambda dataset: [data for _, data in dataset] == [b"cat"] * 4,
    "tree_dataset": lambda dataset: [data for _, data in dataset] == [b"cat"],
    "loader_of_dataset": lambda loader: [list(data) for _, data in loader] == [[b"cat", b"cat"]],
    "batch": _commits,
    "tree": lambda tree: tree.read("/a") == b"cat",
    "tree_snapshot": lambda tree: tree.read("/a") == b"cat",
    "path": lambda path: path.read_bytes() == b"cat",
    "fsspec": lambda file_system: file_system.cat("b/a") == b"cat",
    "fsspec_file": lambda file: file.read() == b"cat",
    "fsspec_tree_file": lambda file: file.read() == b"cat",
    "fsspec_mapper": lambda mapper: mapper["a"] == b"cat",
    "object_info": lambda info: (info.name, info.size, info.metadata) == ("a", 3, {"k": "v"}),
    "listing": lambda entries: [type(e) for e in entries] == [blockstore.ObjectInfo, blockstore.CommonPrefix],
    "functions": lambda functions: (
        functions == [blockstore.open, blockstore.connect, blockstore.Bucket.get, blockstore.Bucket.put]
    ),
    "errors": lambda raised: [type(error) for error in raised] == [errors.NotFound, errors.InvalidRequest],
}
"""How to use each object. Other objects are results, which only need to have all their fields."""


def check_pickles(directory: Path) -> None:
    """Load every pickle in the directory and check that the object works."""
    paths = sorted((directory / "pickles").iterdir())
    assert paths
    for path in paths:
        if path.name.endswith("dataset") and not importlib.util.find_spec("torch"):
            continue
        with path.open("rb") as file:
            value = RelocatingUnpickler(file, directory).load()
        if path.name in CHECKS:
            assert CHECKS[path.name](value), path.name
        else:
            _read_fields(value)


def _read_fields(value: Any) -> None:
    """Raise AttributeError if unpickling left a field unset."""
    if dataclasses.is_dataclass(value):
        _read_fields([getattr(value, field.name) for field in dataclasses.fields(value)])
    elif hasattr(value, "__struct_fields__"):
        _read_fields([getattr(value, name) for name in value.__struct_fields__])
    elif isinstance(value, (list, tuple)):
        for item in value:
            _read_fields(item)


if __name__ == "__main__":  # A process of its own closes the stores that unpickling opens.
    check_pickles(Path(sys.argv[1]))
