"""The process that delivers a node's webhooks, which the node starts as `python -m blockstore.webhooks.job`.

Each line of standard input lists the subscriptions to deliver. Each has its own task and connection, so a
stalled receiver delays no other. If the job fails, the last line on standard error describes the error.
"""

from __future__ import annotations

import os
import sys
from collections.abc import AsyncGenerator
from contextlib import aclosing

import msgspec
import trio

from blockstore.api.aio_opening import open as open_store
from blockstore.api.internal import resources_of
from blockstore.client.cluster import ClusterSession
from blockstore.client.session import VolumeSession
from blockstore.codec.webhook import DeliveryOrder, JobOrders
from blockstore.daemon.one_shot import one_shot_command, scheduled_job
from blockstore.webhooks.delivery import Delivery

PARENT_CHECK_SECONDS = 1.0


async def _read_orders() -> AsyncGenerator[JobOrders]:
    """Yield the orders until the node has none or has died. A child that it forked may keep the pipe open."""
    pending, parent = b"", os.getppid()
    async with trio.lowlevel.FdStream(os.dup(sys.stdin.fileno())) as stdin:
        while os.getppid() == parent:
            with trio.move_on_after(PARENT_CHECK_SECONDS):
                if not (received := await stdin.receive_some()):
                    return
                pending += received
            *lines, pending = pending.split(b"\n")
            if lines:
                orders = msgspec.json.decode(lines[-1], type=JobOrders)
                if not orders.deliveries or os.getppid() != orders.parent:
                    return
                yield orders


async def _deliver(cluster: ClusterSession, order: DeliveryOrder, scope: trio.CancelScope) -> None:
    with scope:
        await Delivery(VolumeSession(cluster, order.volume_name, order.kind, order.volume), order).run()


async def run_job() -> None:
    running: dict[DeliveryOrder, trio.CancelScope] = {}
    async with aclosing(_read_orders()) as updates:
        if (orders := await anext(updates, None)) is None:
            return
        opening = open_store(orders.store, credentials=orders.bundle or None, create=False)
        async with opening as store, trio.open_nursery() as nursery:
            while orders is not None:
                for order in running.keys() - orders.deliveries:
                    running.pop(order).cancel()
                for order in orders.deliveries - running.keys():
                    running[order] = trio.CancelScope()
                    nursery.start_soon(_deliver, resources_of(store).cluster, order, running[order])
                orders = await anext(updates, None)
            nursery.cancel_scope.cancel()


if __name__ == "__main__":
    with one_shot_command(), scheduled_job():  # If it takes over an embedded store, it starts no second job.
        trio.run(run_job)
