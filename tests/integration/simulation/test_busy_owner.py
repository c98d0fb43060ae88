"""An owner that hears nothing from the control plane can stay busy after it was replaced."""

import trio

from blockstore.errors import Busy
from tests.support.simulation.impairments import impaired
from tests.support.simulation.scenario import run


def test_client_leaves_a_busy_owner_that_was_replaced(monkeypatch):
    def refuse(call, *_):
        call.fail(Busy("a checkpoint is waiting for the control plane"))

    async def script(case):
        await case.bucket.put("key", b"old")
        victim = case.cluster.node(case.bucket._view.owner)
        monkeypatch.setattr(victim.node.host._owned[case.bucket._view.volume].owner, "handle", refuse)
        async with impaired(victim, "blocked bus port"):
            with trio.fail_after(20):
                await case.bucket.put("key", b"new")
            assert await case.bucket.get("key") == b"new"

    run("replicated(3)", 4, script)
