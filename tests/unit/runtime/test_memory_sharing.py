"""Daemons divide the memory of their machine and cgroups without a coordinator."""

from __future__ import annotations

import subprocess
import sys
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from blockstore.daemon import default_memory
from blockstore.ids import GiB, MiB
from blockstore.runtime.buffers import BufferPool
from blockstore.runtime.machine import memory, memory_sharing
from blockstore.runtime.machine.memory_sharing import MemoryClaim
from blockstore.volume.lsm.block_cache import BlockCache
from blockstore.volume.memory.budget_driver import NodeMemory
from blockstore.volume.memory.shares import BUDGET_BYTES_MIN, split_budget
from tests.support.waiting import async_wait_until
from tests.unit.runtime.test_machine_memory import Machine

NAMESPACE = f"test-{uuid.uuid4().hex}"
Join = Callable[..., MemoryClaim]


@pytest.fixture
def join(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Join]:
    """Return a function that starts a member in a cgroup, on a machine of 24 GiB."""
    monkeypatch.setattr(memory, "_physical_bytes", lambda: 24 * GiB)

    def join(group: str = "", version: int = 2, **limits: int) -> MemoryClaim:
        folder = tmp_path / uuid.uuid4().hex
        folder.mkdir()
        machine = Machine(folder)
        machine.groups = tmp_path / "cgroup"
        machine.mount("", *(("cgroup2", "nsdelegate") if version == 2 else ("cgroup", "memory")))
        machine.belong(f"0::/{group}" if version == 2 else f"4:memory:/{group}")
        for name, limit in limits.items():
            machine.write(name.replace("_", "/"), **{"max" if version == 2 else "limit_in_bytes": limit})
        claim = stack.enter_context(closing(MemoryClaim(machine.process, NAMESPACE)))
        claim.read_part_bytes()
        return claim

    with ExitStack() as stack:
        yield join


@pytest.mark.parametrize("version", [1, 2])
def test_each_member_takes_its_smallest_part(join: Join, version: int) -> None:
    first = join("outer/inner", version, outer=8 * GiB, outer_inner=GiB)
    second, outside = join("outer", version), join("", version)
    assert [claim.read_part_bytes() for claim in (first, second, outside)] == [GiB, 4 * GiB, 8 * GiB]
    first.close()
    assert [claim.read_part_bytes() for claim in (second, outside)] == [8 * GiB, 12 * GiB]


def test_killed_member_is_no_longer_counted(join: Join) -> None:
    claim = join()
    script = (
        "from blockstore.runtime.machine.memory_sharing import MemoryClaim\n"
        f"claim = MemoryClaim(namespace={NAMESPACE!r}); print(claim.read_part_bytes(), flush=True); input()"
    )
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, "-c", script], stdin=pipe, stdout=pipe) as other:
        assert other.stdout.readline()
        assert claim.read_part_bytes() == 12 * GiB
        other.kill()
    assert claim.read_part_bytes() == 24 * GiB


def test_member_is_alone_without_a_socket_list(join: Join, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(memory_sharing, "_SOCKETS", tmp_path / "missing")
    assert join().read_part_bytes() == 24 * GiB


def test_default_is_never_below_the_minimum(join: Join) -> None:
    assert default_memory.read_daemon_budget(join("small", small=512 * MiB)) == BUDGET_BYTES_MIN


async def test_running_node_shrinks_when_others_start(join: Join, nursery, monkeypatch) -> None:
    monkeypatch.setattr(default_memory, "RECOUNT_SECONDS", 0.001)
    claim, buffers = join("shared", shared=4 * GiB), BufferPool()
    node = NodeMemory(split_budget(default_memory.read_daemon_budget(claim)), BlockCache(), buffers)
    for payload in [buffers.take(MiB) for _ in range(30)]:
        payload.release()
    assert (node.budget.shares.total, buffers.idle_bytes) == (GiB, 30 * MiB)
    nursery.start_soon(node.run)
    nursery.start_soon(default_memory.follow_daemon_budget, claim, node)
    join("shared")
    shares = split_budget(512 * MiB)
    await async_wait_until(lambda: buffers.idle_bytes <= shares.buffers, poll_seconds=0.001)
    assert node.budget.shares == shares
    assert (node.budget.values.bytes_max, node.budget.keys.bytes_max) == (shares.values, shares.keys)
