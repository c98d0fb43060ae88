"""The current code can open, read and write the stores of every release in this folder.

`write.py` describes the stores and adds those of a new release.
"""

from __future__ import annotations

import json
import tarfile
from pathlib import Path

import pytest

import blockstore
from tests.regression.released.contents import DURABLE, Manifest, check, durable


def with_each(name: str) -> pytest.MarkDecorator:
    """Run a test for every release that has an archive of this name."""
    releases = sorted(path.parent for path in Path(__file__).parent.glob(f"*/{name}.tar.xz"))
    return pytest.mark.parametrize("release", releases, ids=lambda path: path.name)


def unpack(archive: Path, directory: Path) -> Path:
    with tarfile.open(archive) as source:
        source.extractall(directory)
    return directory


def read_manifest(path: Path) -> Manifest:
    manifest: Manifest = json.loads(path.read_text())
    return manifest


def write_more(store: blockstore.Store, times: int) -> None:
    """Write one more object and check those from earlier calls."""
    bucket = store.bucket("bucket0")
    bucket.put(f"written by a later release/{times}", b"%d" % times)
    for number in range(times + 1):
        assert bucket.get(f"written by a later release/{number}") == b"%d" % number


@with_each("embedded")
def test_a_store_of_a_release_is_opened_read_and_written(release: Path, tmp_path: Path) -> None:
    location = unpack(release / "embedded.tar.xz", tmp_path / "store")
    for times in range(2):
        with blockstore.open(location) as store:
            check(store, read_manifest(release / "embedded.json"))
            write_more(store, times)


@with_each("killed")
def test_writes_acknowledged_before_a_kill_are_readable(release: Path, tmp_path: Path) -> None:
    location = unpack(release / "killed.tar.xz", tmp_path / "store")
    for times in range(2):
        with blockstore.open(location) as store:
            check(store, read_manifest(release / "embedded.json"))
            for name, data in map(durable, range(DURABLE)):
                assert store.bucket("bucket0").get(name) == data
            write_more(store, times)


@with_each("embedded")
def test_a_bucket_of_a_release_gets_its_usage_and_a_quota(release: Path, tmp_path: Path) -> None:
    location = unpack(release / "embedded.tar.xz", tmp_path / "store")
    with blockstore.open(location) as store:
        bucket = store.bucket("bucket0")
        sizes = [entry.size for entry in bucket.list()]
        assert bucket.usage() == blockstore.VolumeUsage(sum(sizes), len(sizes), None, None)
        bucket.set_quota(bytes=sum(sizes) + 1)
    with blockstore.open(location) as store:
        store.bucket("bucket0").put("last byte", b"1")
        with pytest.raises(blockstore.QuotaExceeded):
            store.bucket("bucket0").put("one more", b"1")
