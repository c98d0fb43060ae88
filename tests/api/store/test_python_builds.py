"""The store works on Python builds that lack newer Linux calls, such as conda-forge's."""

import os
import random

import blockstore
from blockstore.ids import KiB, MiB


def test_a_reopened_store_is_readable_without_nonblocking_reads(tmp_path, monkeypatch):
    monkeypatch.delattr(os, "RWF_NOWAIT", raising=False)
    values = {str(size): random.Random(size).randbytes(size) for size in (10, 100 * KiB, 2 * MiB)}
    with blockstore.open(tmp_path / "store") as store:
        bucket = store.create_bucket("data")
        for key, value in values.items():
            bucket.put(key, value)
    for read_only in (False, True):
        with blockstore.open(tmp_path / "store", read_only=read_only) as store:
            assert {key: store.bucket("data").get(key) for key in values} == values
