"""Fixtures for API contract tests: a cluster of real daemons, and a store for each API variant."""

from __future__ import annotations

import uuid
from collections.abc import AsyncGenerator, Generator
from contextlib import suppress
from pathlib import Path

import pytest

from blockstore import aio
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.errors import BlockStoreError
from blockstore.runtime.net import server_connection
from tests.support.small_pages import use_small_pages
from tests.support.store.variants import StoreVariant


@pytest.fixture(scope="module")  # idle daemons would slow other tests more than restarting costs
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Generator[LocalCluster]:
    with LocalCluster.create(tmp_path_factory.mktemp("cluster"), 3, security="tls") as running:
        yield running


@pytest.fixture(
    params=[
        "blocking embedded",
        pytest.param("aio embedded", marks=pytest.mark.extended_variant),
        pytest.param("asyncio embedded", marks=pytest.mark.extended_variant),
        pytest.param("blocking cluster", marks=pytest.mark.extended_variant),
        pytest.param("aio cluster", marks=pytest.mark.extended_variant),
        "asyncio cluster",
    ]
)
def store_variant(request: pytest.FixtureRequest, tmp_path: Path) -> StoreVariant:
    """Every API variant, both embedded and on a cluster. Modules may override this with fewer."""
    variant, deployment = request.param.split()
    if deployment == "embedded":
        return StoreVariant(variant, {"location": tmp_path / "store"})
    running: LocalCluster = request.getfixturevalue("cluster")
    return StoreVariant(variant, {"location": running.location, "credentials": running.credentials})


@pytest.fixture(autouse=True)
def small_parts(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Use tiny pages for the async variants, and the default sizes for the blocking one."""
    if "store_variant" in request.fixturenames and request.getfixturevalue("store_variant").api != "blocking":
        use_small_pages(monkeypatch)


@pytest.fixture(autouse=True)
def patient_servers(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Extend the handshake timeout, which a busy machine can exceed.

    Unlike real clients, these tests do not retry.
    """
    if request.path.name != "test_rpc_bad_input.py":
        monkeypatch.setattr(server_connection, "HANDSHAKE_SECONDS_MAX", 60.0)


@pytest.fixture
async def bucket(store: aio.Store) -> aio.Bucket:
    return await store.create_bucket(f"b-{uuid.uuid4().hex}")


@pytest.fixture
async def store(store_variant: StoreVariant) -> AsyncGenerator[aio.Store]:
    async with store_variant.open() as opened:
        yield opened
        if "credentials" in store_variant.arguments:
            await _delete_all(opened)


async def _delete_all(store: aio.Store) -> None:
    """Delete all volumes of the shared cluster. Hundreds of leftovers would keep its nodes busy."""
    with suppress(BlockStoreError):  # the test may have closed the store or revoked its credential
        for bucket in await store.buckets():
            await store.delete_bucket(bucket.name, even_held=True, even_locked=True)
        for device in await store.block_devices():
            await store.delete_block_device(device.name, even_held=True, force=True)
        for tree in await store.file_trees():
            await store.delete_file_tree(tree.name, even_held=True)
