"""Fixtures for client tests against the in-memory store, which run in virtual time."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence

import pytest
import trio
from trio.testing import MockClock

from blockstore.api.bucket import Bucket
from blockstore.api.store import Store
from tests.support.simulator.scheduler import seeded_scheduling
from tests.unit.client.fake_store import FakeStore, opened_store


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if getattr(getattr(item, "module", None), "IN_VIRTUAL_TIME", False):
            item.add_marker(pytest.mark.trio(run=_run), append=False)  # before trio_mode's own


def _run(
    test: Callable[[], Awaitable[object]], clock: object, instruments: Sequence[trio.abc.Instrument]
) -> None:
    with seeded_scheduling(1):  # The order of tasks decides which one draws which backoff.
        trio.run(test, clock=MockClock(autojump_threshold=0), instruments=instruments)


@pytest.fixture
async def opened() -> AsyncGenerator[tuple[FakeStore, Store]]:
    async with opened_store() as pair:
        yield pair


@pytest.fixture
async def bucket(opened: tuple[FakeStore, Store]) -> Bucket:
    return await opened[1].create_bucket("photos")


@pytest.fixture
def fake(opened: tuple[FakeStore, Store]) -> FakeStore:
    return opened[0]
