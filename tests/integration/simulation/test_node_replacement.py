"""The replacement of a machine asks the owners about all of its nodes together."""

from __future__ import annotations

import pytest
import trio
from msgspec.structs import replace

from blockstore.codec.feature_level import LEVEL
from blockstore.codec.messages import ReplaceNodes
from blockstore.config import NODE_LEASE_SECONDS
from blockstore.control.transactions.replacement import SILENT_SECONDS_MIN
from blockstore.errors import LastCopy
from blockstore.ids import GiB
from tests.integration.simulation.test_machines import NEVER_LOST, has_everything, kill, put_more
from tests.support.simulation.scenario import SimScenario, run
from tests.unit.mentions import mentions


async def lose_machine(case: SimScenario) -> ReplaceNodes:
    """Kill nodes 3 and 4, and return the request that replaces them."""
    await case.settled()
    kill(case, "c")
    await trio.sleep(SILENT_SECONDS_MIN + 2 * NODE_LEASE_SECONDS)  # A peer vouches for them until it notices.
    at, request = ("10.0.0.3", 7440, 7441, "", "", b""), case.store._cluster.next_request()
    return ReplaceNodes(b"", *at, (), (GiB,), request, LEVEL, machine="c", replaces=(3, 4))


def test_machine_with_last_copies_is_replaced_only_if_the_loss_is_accepted() -> None:
    async def script(case: SimScenario) -> None:
        coded = await case.store.create_bucket("coded", policy="ec(3,1)")
        await put_more(coded)
        message = await lose_machine(case)
        with pytest.raises(LastCopy) as refusal:
            await case.store._control(message, 10.0, wait=5.0)
        assert str(refusal.value) == mentions("'coded'", without=("'x'",))
        await case.store._control(replace(message, accept_loss=True), 10.0, wait=5.0)
        events = (await case.store.audit_trail(kind="node-replaced")).events
        assert [event.text for event in events] == [mentions("--accept-loss", "'coded'")] * 2
        await put_more(case.bucket)  # The new node has not started, and ec(3,1) has too few disks.
        assert await has_everything(case)

    run("replicated(3)", 4, script, NEVER_LOST, machines="abcc")
