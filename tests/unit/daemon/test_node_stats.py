"""A node's reports about itself match the state of its disks."""

from __future__ import annotations

from pathlib import Path

from blockstore.codec.messages import FetchVitals, Vitals
from blockstore.ids import KiB, NodeId
from blockstore.runtime.interfaces import Peer
from tests.support.node_harness import VOLUME, running
from tests.support.waiting import async_wait_until
from tests.unit.daemon.test_roles import Call


async def test_node_reports_its_disks_and_volumes(tmp_path: Path) -> None:
    async with running(tmp_path / "store", n_disks=2) as embedded:
        node = embedded.node
        bucket = await embedded.store.create_bucket("photos", policy="replicated(2)")
        await bucket.put("a", bytes(300 * KiB))
        call = Call(Peer("client", "x", "read"), FetchVitals())
        node._handle(call)
        vitals = call.outcome
        assert isinstance(vitals, Vitals)
        assert vitals.node == 1
        assert abs(vitals.wall - embedded.backend.clock.wall()) < 60
        held = dict(vitals.data_bytes)
        assert held.keys() == node.disks.keys()
        assert all(n_bytes >= 300 * KiB for n_bytes in held.values())

        await async_wait_until(lambda: node._build_health_report().tolerances not in (None, ()))
        facts = node._build_health_report()
        assert facts.owned == (VOLUME,)
        assert {disk for disk, used in facts.used_bytes if used >= 300 * KiB} == node.disks.keys()
        assert (facts.suspect, facts.damaged, facts.full, facts.silent) == ((), (), (), ())
        assert facts.tolerances is not None
        [(volumes, survived)] = facts.tolerances
        assert volumes == (VOLUME,)
        assert (survived.disks, survived.needed, survived.is_whole) == (1, (NodeId(1),), True)

        driver = next(iter(node.disks.values()))
        driver.suspect = True
        assert node._build_health_report().suspect == (next(iter(node.disks)),)
        await async_wait_until(lambda: embedded.node.control.suspect_disks() == {next(iter(node.disks))})
        status = await embedded.store.status()
        assert status.severity == 2
        assert [fact.code for fact in status.facts] == ["disk-suspect"]
