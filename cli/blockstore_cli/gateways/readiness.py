"""Waiting for the store before a gateway tells systemd that it is ready."""

from __future__ import annotations

import os

import trio

from blockstore.gateway.nbd.retry import NbdRetry
from blockstore_cli.files.transfers import open_async_store
from blockstore_cli.settings import CliSettings


def wait_for_store_under_systemd(config: CliSettings) -> None:
    """Wait until the control plane answers, if systemd expects a readiness notification.

    Exiting instead would end the unit's start job, and systemd would start the virtual machines that are
    ordered after it. The unit's `TimeoutStartSec` limits the wait.
    """

    async def list_devices() -> None:
        async with open_async_store(config) as store:
            await store.block_devices()

    if os.environ.get("NOTIFY_SOCKET"):
        trio.run(NbdRetry(""), list_devices)
