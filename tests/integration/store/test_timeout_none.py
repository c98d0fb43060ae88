"""Every blocking and async method accepts `timeout=None` and treats it as the default.

The tests replace each default timeout with None and rerun scenarios from other suites.
"""

from __future__ import annotations

import importlib
import inspect
import pkgutil
from collections.abc import Callable, Iterator
from pathlib import Path
from types import FunctionType
from typing import Any

import pytest

from blockstore import aio, api
from tests.api.devices import test_block_device, test_consistency
from tests.api.objects import test_copy_rename_delete, test_files
from tests.api.store import test_clones, test_store
from tests.support.store.variants import StoreVariant


@pytest.fixture(params=["aio", "blocking"])
def store_variant(request: pytest.FixtureRequest, tmp_path: Path) -> StoreVariant:
    return StoreVariant(request.param, {"location": tmp_path / "store"})


def functions_with_timeout() -> Iterator[FunctionType]:
    """Yield the API functions and methods whose `timeout` has a default."""
    for module in pkgutil.iter_modules(api.__path__, "blockstore.api."):
        imported = importlib.import_module(module.name)
        namespaces = [imported, *(kind for _, kind in inspect.getmembers(imported, inspect.isclass))]
        for namespace in namespaces:
            for member in vars(namespace).values():
                function = inspect.unwrap(member) if callable(member) else None
                if isinstance(function, FunctionType) and "timeout" in (function.__kwdefaults__ or {}):
                    yield function


@pytest.fixture(autouse=True)
def _no_defaults(monkeypatch: pytest.MonkeyPatch) -> None:
    changed = {function: function.__kwdefaults__ for function in functions_with_timeout()}
    assert len(changed) > 100, "both APIs must be covered"
    for defaults in changed.values():
        monkeypatch.setitem(defaults, "timeout", None)


@pytest.mark.parametrize(
    "scenario",
    [
        test_store.test_values_of_every_size_round_trip,
        test_files.test_large_object_is_written_incrementally,
        test_store.test_read_many_preserves_request_order,
        test_store.test_snapshots_do_not_change,
        test_store.test_batch_is_atomic,
        test_store.test_diff_and_log_report_changes,
        test_store.test_restore_to_other_prefix_keeps_unrelated_objects,
        test_copy_rename_delete.test_rename_removes_source,
        test_copy_rename_delete.test_delete_many_skips_missing_objects,
        test_files.test_text_is_written_and_read_by_lines,
    ],
)
async def test_buckets(bucket: aio.Bucket, scenario: Callable[[aio.Bucket], Any]) -> None:
    await scenario(bucket)


@pytest.mark.parametrize(
    "scenario",
    [
        test_store.test_bucket_lifecycle,
        test_store.test_status_events_and_muting,
        test_clones.test_clone_starts_as_snapshot_and_diverges,
        test_clones.test_device_clone_has_its_own_writer,
        test_block_device.test_second_writer_fences_first,
        test_consistency.test_group_snapshot_is_all_or_nothing,
    ],
)
async def test_stores(store: aio.Store, scenario: Callable[[aio.Store], Any]) -> None:
    await scenario(store)
