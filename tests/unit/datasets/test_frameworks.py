"""Detection of a second sharding, with a stand-in for Accelerate's module."""

from __future__ import annotations

import pytest

from blockstore.datasets.frameworks import check_not_sharded_again
from blockstore.errors import InvalidRequest


def call_from(module: str, class_name: str, world_size: int) -> None:
    source = f"class {class_name}:\n    def __iter__(self): check({world_size})\n{class_name}().__iter__()"
    exec(source, {"__name__": module, "check": check_not_sharded_again})


@pytest.mark.parametrize("sharder", ["DataLoaderDispatcher", "IterableDatasetShard"])
def test_only_a_second_sharding_is_refused(sharder: str) -> None:
    with pytest.raises(InvalidRequest):
        call_from("accelerate.data_loader", sharder, 2)
    call_from("accelerate.data_loader", sharder, 1)
    call_from("accelerate.data_loader", "DataLoaderShard", 2)
    call_from("train", sharder, 2)
