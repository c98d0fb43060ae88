"""A device's merge permit does not stop its writer when the feature level drops."""

import trio

from blockstore.codec.wire.control_messages import JoinNode
from blockstore.ids import GiB, MiB
from blockstore.runtime.interfaces import Address
from tests.support.simulation.administrator import admit_older_nodes
from tests.support.simulation.scenario import run


def test_canceled_write_is_resolved_after_an_old_node_has_joined():
    async def script(case):
        device = await case.store.create_block_device("disk", MiB)
        case.cluster.world.machine("old", address=Address("10.0.1.1", 7440))
        request = case.store._cluster.next_request()
        join = JoinNode(b"", "10.0.1.1", 7440, 7441, "", "old", b"", ("old",), (GiB,), request)
        with admit_older_nodes():
            await case.store._control(join, 5.0)
        with trio.move_on_after(0.0001) as writing:
            await device.write(0, b"a" * 4096)
        assert writing.cancelled_caught
        await device.write(0, b"b" * 4096)
        assert await device.read(0, 4096) == b"b" * 4096

    run("replicated(1)", 1, script, {"INLINE_BYTES_MAX": 4096})
