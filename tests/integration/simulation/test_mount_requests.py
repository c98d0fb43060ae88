"""The number of owner requests for small files in a mount, and what the mount sees of other clients."""

from __future__ import annotations

from collections import Counter

import pytest
import trio

from blockstore.client.owner_session import OwnerSession
from blockstore.volume.serving import watch
from tests.support.simulation.mounts import SimKernel, with_mount

N_FILES = 40


def count_requests(kernel: SimKernel, monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Return a counter of the mount's owner requests from now on, by type."""
    requests, call = Counter[str](), OwnerSession.call

    async def counted_call(session, op, *args):
        if session is kernel.session:
            requests[type(op).__name__] += 1
        return await call(session, op, *args)

    monkeypatch.setattr(OwnerSession, "call", counted_call)
    return requests


async def write_file(kernel: SimKernel, directory: int, name: str) -> None:
    handle = await kernel.create(directory, name)
    await kernel.write(handle, name.encode())
    await kernel.close(handle)


def test_creating_costs_little_more_than_the_change(monkeypatch) -> None:
    monkeypatch.setattr(watch, "OWN_CHANGES_SECONDS", 0.2)  # simulated disks are slow

    async def work(kernel, *_) -> None:
        await kernel.make_directory(1, "d")
        directory = await kernel.look_up(1, "d")
        requests = count_requests(kernel, monkeypatch)
        for number in range(N_FILES):
            await write_file(kernel, directory, str(number))
        assert requests["ChangeKeys"] == N_FILES
        assert requests.total() <= 1.3 * N_FILES, requests

    with_mount(work)


def test_own_changes_do_not_delay_those_of_other_clients(monkeypatch) -> None:
    monkeypatch.setattr(watch, "OWN_CHANGES_SECONDS", 60.0)

    async def work(kernel, tree, *_) -> None:
        await kernel.make_directory(1, "d")
        directory = await kernel.look_up(1, "d")
        for number in range(10):
            await tree.write("/theirs", b"1")
            await kernel.look_up(1, "theirs")
            await write_file(kernel, directory, f"before{number}")
            await tree.unlink("/theirs")
            await trio.sleep(0.02)
            with pytest.raises(FileNotFoundError):
                await kernel.look_up(1, "theirs")

    with_mount(work)
