"""A listing learns of another mount's directory lease without a request of its own."""

from __future__ import annotations

import pytest

from tests.integration.simulation.test_mount_requests import count_requests
from tests.integration.simulation.test_shared_files import second_mount
from tests.support.simulation.mounts import with_mount


def test_listing_reveals_deferred_files_cheaply(monkeypatch: pytest.MonkeyPatch) -> None:
    async def work(kernel, tree, machine, cluster) -> None:
        async with second_mount(cluster, machine) as other:
            for name in ("first", "second"):
                await kernel.make_directory(1, name)
                directory = await other.look_up(1, name)
                await kernel.create(directory, "f")
                assert not await tree.exists(f"/{name}/f")
                assert await other.list(directory) == {"f"}
            await other.list(directory)
            requests = count_requests(other, monkeypatch)
            assert await other.list(directory) == {"f"}
            assert (requests["ListKeys"], requests["LookupMany"]) == (1, 0)

    with_mount(work)
