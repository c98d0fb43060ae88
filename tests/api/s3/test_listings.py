"""Paginated S3 listings, compared with a model."""

from __future__ import annotations

import itertools

import pytest

NAMES = [
    "a",
    "a b",
    "a+b",
    "a/",
    "a//b",
    "a/b",
    "a/c/d",
    "a0",
    "b/1",
    "b/2",
    "c\x01",
    "ü/1",
    ".hidden",
    ".snapshots",
]
SNAPSHOTS = {"mon": ["a/b", "z"], "mon-2": [], "tue": ["a/b", "a/c", "b"]}
IN_SNAPSHOTS = [f".snapshots/{snapshot}/{name}" for snapshot, names in SNAPSHOTS.items() for name in names]


@pytest.fixture(scope="module")
def listed(store):
    bucket = store.create_bucket("listed")
    for snapshot, names in SNAPSHOTS.items():
        for name in names:
            bucket.put(name, b"")
        bucket.snapshot(snapshot)
        bucket.delete_many(names)
    with bucket.batch() as batch:
        for name in [*NAMES, ".snapshots/mon/out of reach"]:
            batch.put(name, b"")
    return bucket.name


def expected(names, prefix, delimiter):
    def folded(name):
        cut = name.find(delimiter, len(prefix)) if delimiter else -1
        return name if cut < 0 else name[: cut + len(delimiter)]

    return sorted({folded(name) for name in names if name.startswith(prefix)})


def pages(s3, operation, n_max, **options):
    entries = []
    for page in s3.get_paginator(operation).paginate(PaginationConfig={"PageSize": n_max}, **options):
        names = [entry["Key"] for entry in page.get("Contents", page.get("Versions", []))]
        names += [entry["Prefix"] for entry in page.get("CommonPrefixes", [])]
        assert len(names) <= n_max
        entries += sorted(names)
    return entries


@pytest.mark.parametrize("operation", ["list_objects", "list_objects_v2", "list_object_versions"])
def test_pagination_lists_each_name_once(s3, listed, operation):
    for prefix, delimiter, n_max in itertools.product(["", "a", "a/", "none"], ["", "/", "b"], [2, 1_000]):
        entries = pages(s3, operation, n_max, Bucket=listed, Prefix=prefix, Delimiter=delimiter)
        assert entries == expected(NAMES, prefix, delimiter), (prefix, delimiter, n_max)


@pytest.mark.parametrize("operation", ["list_objects", "list_objects_v2"])
def test_snapshots_are_listed_as_folders(s3, listed, operation):
    for rest, delimiter, n_max in itertools.product(
        ["", "mon", "tue/", "tue/a/", "wed/"], ["", "/"], [1, 2, 9]
    ):
        prefix = f".snapshots/{rest}"
        names = IN_SNAPSHOTS + [".snapshots/mon-2/"] * bool(delimiter)  # an empty folder
        entries = pages(s3, operation, n_max, Bucket=listed, Prefix=prefix, Delimiter=delimiter)
        assert entries == expected(names, prefix, delimiter), (prefix, delimiter, n_max)


def test_a_listing_starts_after_any_name(s3, listed):
    assert pages(s3, "list_objects_v2", 2, Bucket=listed, StartAfter="a/z") == [
        n for n in sorted(NAMES) if n > "a/z"
    ]
    after = ".snapshots/mon/b"
    entries = pages(s3, "list_objects_v2", 2, Bucket=listed, Prefix=".snapshots/", StartAfter=after)
    assert entries == [name for name in IN_SNAPSHOTS if name > after]
    assert s3.list_objects_v2(Bucket=listed, MaxKeys=0)["KeyCount"] == 0


@pytest.mark.parametrize("operation", ["list_objects", "list_objects_v2", "list_object_versions"])
def test_prefix_reads_back_unchanged(s3, listed, operation):
    prefix = "ü a+b%20&<\r\n/"
    assert getattr(s3, operation)(Bucket=listed, Prefix=prefix)["Prefix"] == prefix
    assert pages(s3, operation, 2, Bucket=listed, Prefix="c\x01") == ["c\x01"]  # XML cannot hold this prefix.
