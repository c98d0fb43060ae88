"""Changing the policy of a volume in use converts all its data, including snapshots."""

from __future__ import annotations

import random
import shutil
from pathlib import Path

import pytest

import blockstore
from tests.support.waiting import wait_for


def convert(store: blockstore.Store, bucket: blockstore.Bucket, policy: str) -> None:
    store.change_policy("b", policy)
    expected = f"{policy[:-1]},domain=disk)"
    wait_for(bucket.facts, lambda facts: facts["policy"] == expected and not facts["bytes_of_former_policy"])


def test_conversion_to_erasure_coding_and_back(tmp_path: Path) -> None:
    rng = random.Random(1)
    directories = [tmp_path / str(number) for number in range(4)]
    sizes = [100, 5_000, 90_000, 3_000_000]
    original = {f"{number}": rng.randbytes(sizes[number % 4]) for number in range(24)}
    now = original | {f"{number}": rng.randbytes(sizes[number % 4]) for number in range(12)}

    def check(bucket: blockstore.Bucket) -> None:
        assert {name: bucket.get(name) for name in now} == now
        before = bucket.at("before")
        assert {name: before.get(name) for name in original} == original

    with blockstore.open(directories) as store:
        bucket = store.create_bucket("b", policy="replicated(2)")
        for name, value in original.items():
            bucket.put(name, value)
        bucket.snapshot("before")
        for name, value in now.items():
            bucket.put(name, value)
        convert(store, bucket, "ec(2,1)")
        check(bucket)
        convert(store, bucket, "replicated(3)")
        check(bucket)
        with pytest.raises(blockstore.errors.InvalidRequest, match=r"\b5 .*disks"):
            store.change_policy("b", "ec(4,1)")
        with pytest.raises(blockstore.errors.NotFound):
            store.change_policy("c", "replicated(3)")
    # Two copies would not survive this, nor would a stripe with one parity shard.
    for directory in directories[:2]:
        shutil.rmtree(directory / "disk" / "fragments")
        (directory / "disk" / "fragments").mkdir()
    with blockstore.open(directories) as store:
        check(store.bucket("b"))
