"""A node saves its member list beside its heartbeats."""

import trio

from blockstore.control.replica import read_members
from tests.unit.control.sim_cluster import sim_cluster


def count_saved_nodes(disk):
    return sum(item.key.startswith("node/") for item in read_members(disk).items)


async def test_slow_write_neither_blocks_the_node_nor_replaces_a_newer_list(autojump_clock, monkeypatch):
    async with sim_cluster(3) as cluster:
        await trio.sleep(1)
        machine, jobs = cluster.machines[2], []
        monkeypatch.setattr(machine.disk, "submit_metadata_job", jobs.append)
        for number in (4, 5):
            await cluster.join(number)
            await trio.sleep(1)
        assert (len(jobs), count_saved_nodes(machine.disk)) == (1, 3)
        machine.running.save_members()
        jobs.pop()()()
        assert count_saved_nodes(machine.disk) == 5
        await cluster.join(6)
        await trio.sleep(1)
        jobs.pop()()()
        assert count_saved_nodes(machine.disk) == 6
