"""Recovery when a voter or the entire cluster loses its control plane state."""

from __future__ import annotations

import random

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from blockstore.codec.files import raft_file
from blockstore.codec.files.control_record import JournalChunk
from blockstore.codec.files.run_file import VERSION, CheckpointRoot, encode_root
from blockstore.codec.messages import Extent, Placement
from blockstore.control.bootstrap import bootstrap_from_copy
from blockstore.control.recovery import recover
from blockstore.errors import ControlLost
from blockstore.ids import DiskId, NodeId
from tests.support.simulator.disk import SimDisk
from tests.unit.control.sim_cluster import sim_cluster
from tests.unit.control.test_recovery import NODES, chunk, cluster, copy_of, nodes, note, record_of, with_disk
from tests.unit.mentions import mentions


@pytest.mark.parametrize("n_nodes", [3, 4])
async def test_voter_rejoins_from_a_copy(autojump_clock: MockClock, n_nodes: int) -> None:
    async with sim_cluster(n_nodes) as cluster:
        await cluster.create_volume(1, "v")
        leader = cluster.machines[cluster.leader].running
        voter = next(node for node in leader.voters if node != leader.me)
        copy = raft_file.decode_snapshot(cluster.machines[voter].running.copy())
        cluster.kill(voter)
        await cluster.create_volume(leader.me, "later")
        disk = SimDisk(random.Random(1), cluster.clock)
        bootstrap_from_copy(disk, voter, copy)
        cluster.machines[voter].disk = disk
        await cluster.start(voter)
        back = cluster.machines[voter].running
        await cluster.until(lambda: back.lease_valid(cluster.clock.now()))
        assert back.views.volume_by_name("later") is not None
        await cluster.until(lambda: voter in leader.voters)
        other = next(node for node in leader.voters if node not in (voter, leader.me))
        await trio.sleep(2)
        cluster.kill(other)  # so that the voter is needed for a majority
        await cluster.create_volume(leader.me, "last")


async def test_only_voter_cannot_restart_from_a_copy(autojump_clock: MockClock) -> None:
    async with sim_cluster(2) as cluster:
        copy = raft_file.decode_snapshot(cluster.machines[1].running.copy())
        disk = SimDisk(random.Random(1), cluster.clock)
        with pytest.raises(ControlLost):
            bootstrap_from_copy(disk, NodeId(1), copy)


def _root(k: int, disks: tuple[int, ...]) -> bytes:
    at = chunk(7)
    placement = Placement(k, len(disks) - k, tuple(map(DiskId, disks)))
    return encode_root(
        CheckpointRoot(VERSION, 5, 10, (Extent(at, 0, 10, 10, 0),), {at: placement}, chunk(2), 0)
    )


@pytest.mark.parametrize(
    ("k", "disks", "waits_for"),
    [
        (1, (1, 2, 3), ""),
        (1, (1, 0, 0), ""),
        (1, (2, 3, 0), "disks 2, 3"),
        (1, (0, 0, 3), "disk 3"),
        (2, (1, 2, 3), "disks 2, 3"),
        (2, (1, 0, 3), "disk 3"),
    ],
)
@pytest.mark.parametrize("chunk_kind", ["checkpoint", "journal"])
def test_data_only_on_missing_disks_raises_objection(
    chunk_kind: str, k: int, disks: tuple[int, ...], waits_for: str
) -> None:
    """Only disk 1 is available. A 0 marks a copy that was never written."""
    if chunk_kind == "journal" and k > 1:
        return  # it is replicated
    source = cluster("photos")
    record = record_of(source, "photos")
    if chunk_kind == "journal":
        record = replace(record, journal=(JournalChunk(chunk(1), tuple(map(DiskId, disks)), 70),))
    else:
        record = replace(record, root=_root(k, disks))
    surveyed = nodes(copy_of(source), numbers=(1,))
    surveyed[0] = with_disk(surveyed[0], notes=(note(chunk(2), record),))
    texts = [
        objection.text for objection in recover(surveyed, NODES[:1]).objections if "photos" in objection.text
    ]
    if waits_for:
        assert texts == [mentions("bucket 'photos'", waits_for)]
    else:
        assert "latest writes" in texts[0]
