"""Pickle every kind of picklable object with a released build.

Run this script with the source of a release on PYTHONPATH:

    write_pickles.py DIRECTORY                        # creates an embedded store in DIRECTORY/store
    write_pickles.py DIRECTORY LOCATION CREDENTIALS   # uses a running cluster

It writes one file per object into DIRECTORY/pickles. Paths below DIRECTORY become persistent IDs, so the
directory can be moved. Each `pickles.tar.xz` in this folder is an archive of such a directory.
"""

from __future__ import annotations

import pickle
import sys
from pathlib import Path
from typing import Any

import blockstore
from blockstore import errors


class RelocatingPickler(pickle.Pickler):
    def __init__(self, file: Any, directory: Path) -> None:
        super().__init__(file)
        self._directory = str(directory)

    def persistent_id(self, value: object) -> tuple[bool, list[str]] | None:
        if isinstance(value, (str, Path)) and self._directory in str(value):
            return isinstance(value, Path), str(value).split(self._directory)
        return None


def create_objects(store: Any, directory: Path) -> tuple[dict[str, Any], dict[str, Any]]:
    """Fill the store, and return its handles and its result objects by name."""
    bucket = store.create_bucket("b")
    bucket.put("a", b"old")
    bucket.snapshot("v0")
    bucket.put("a", b"cat", metadata={"k": "v"})
    bucket.put("folder/b", b"dog")
    snapshot = bucket.snapshot("v1")
    device = store.create_block_device("d", 1 << 20)
    device.snapshot("v0")
    device.write(0, b"cat")
    device.snapshot("v1")
    handles = {
        "store": store,
        "bucket": bucket,
        "bound_method": bucket.get,
        "snapshot": snapshot,
        "cached_snapshot": snapshot.cached(),
        "cached_snapshot_file": snapshot.cached(directory / "cache"),
        "samples": snapshot.samples(prefetch=0),
        "batch": bucket.batch(),
    }
    results = {
        "object_info": bucket.stat("a"),
        "listing": list(bucket.list(delimiter="/")),
        "changes": list(bucket.diff("v0", "v1")),
        "versions": list(bucket.log("a")),
        "restored": bucket.restore("a", at="v1"),
        "range_changes": list(device.diff("v0", "v1")),
        "views": store.buckets(),
        "status": store.status(),
        "durability": store.durability(),
        "events": store.events(),
        "nodes": store.nodes(),
        "functions": [blockstore.open, blockstore.connect, blockstore.Bucket.get, blockstore.Bucket.put],
        "errors": [errors.NotFound("object 'a'", "object", "a"), errors.InvalidRequest("No.")],
    }
    if hasattr(blockstore, "FileTree"):
        tree = store.create_file_tree("t")
        tree.snapshot("v0")
        tree.write("/a", b"cat")
        handles |= {"tree": tree, "tree_snapshot": tree.snapshot("v1"), "path": tree.path("/a")}
        results |= {
            "tree_entries": list(tree.scandir("/")),
            "tree_changes": list(tree.diff("v0", "v1")),
            "tree_check": tree.check(),
        }
    return handles, results


def create_lifecycle_results(store: Any, directory: Path) -> dict[str, Any]:
    bucket = store.create_bucket("expiring")
    bucket.put("a", b"cat")
    bucket.set_rules([blockstore.Expiry("tmp/", days=7)])
    return {
        "rules": bucket.rules(),
        "expiry_status": bucket.expiry_status(),
        "usage": bucket.usage(),
        "copied": bucket.copy_out("", directory / "copied"),
        "tree_versions": list(store.file_tree("t").log("/a")),
    }


def create_version_results(store: Any) -> dict[str, Any]:
    bucket = store.create_bucket("versioned")
    bucket.set_versioning()
    bucket.put("a", b"cat")
    bucket.delete("a")
    return {
        "versioning": bucket.versioning(),
        "version_infos": list(bucket.versions("")),
        "undeleted": bucket.undelete("a"),
        "mirror_check": store.check_mirrors(),
    }


def create_datasets(store: Any, directory: Path) -> dict[str, Any]:
    """Return datasets that together use every option."""
    bucket = store.create_bucket("images")
    for name in ("cats/1.jpg", "cats/1.txt"):
        bucket.put(name, b"cat", metadata={"kind": "cats"})
    snapshot = bucket.snapshot("v1")
    labelled = snapshot.dataset(labels="directory", extensions=[".jpg"], cache=directory / "samples")
    grouped = snapshot.dataset(indexed=True, group=[".jpg", ".txt"], split="train", validation_fraction=1e-9)
    return {
        "labelled_dataset": labelled,
        "grouped_dataset": grouped,
        "mixed_dataset": blockstore.mix([snapshot.dataset(prefix="cats/"), snapshot.dataset()]),
        "tree_dataset": store.file_tree("t").at("v1").dataset(),
        "loader_of_dataset": snapshot.dataset().loader(batch_size=2),
    }


def create_fsspec_objects(location: str, credentials: str | None) -> dict[str, Any]:
    from blockstore.gateway.fsspec.file_system import BlockstoreFileSystem

    file_system = BlockstoreFileSystem(store=location, credentials=credentials)
    return {
        "fsspec": file_system,
        "fsspec_file": file_system.open("b/a"),
        "fsspec_tree_file": file_system.open("t/a"),
        "fsspec_mapper": file_system.get_mapper("b"),
    }


def main(directory: Path, location: str | None = None, credentials: str | None = None) -> None:
    (directory / "pickles").mkdir(parents=True)
    embedded = str(directory / "store")
    store = blockstore.connect(location, credentials=credentials) if location else blockstore.open(embedded)
    with store:
        handles, results = create_objects(store, directory)
        if location is None and hasattr(handles["snapshot"], "dataset"):  # Needs torch.
            handles["dataset"] = handles["snapshot"].dataset()
            handles["indexed_dataset"] = handles["snapshot"].dataset(indexed=True)
        if hasattr(blockstore, "mix"):
            results |= create_lifecycle_results(store, directory)
            handles |= {} if location else create_datasets(store, directory)
        if hasattr(blockstore, "VersionInfo"):
            results |= create_version_results(store)
        if hasattr(blockstore, "AccessKey"):
            handles |= create_fsspec_objects(location or embedded, credentials)
        for name, value in (handles | results).items():
            path = directory / "pickles" / name
            try:
                with path.open("wb") as file:
                    RelocatingPickler(file, directory).dump(value)
            except (TypeError, AttributeError, pickle.PicklingError, errors.InvalidRequest) as error:
                path.unlink()
                print(f"This release cannot pickle {name}: {error}")


if __name__ == "__main__":
    main(Path(sys.argv[1]), *sys.argv[2:])
