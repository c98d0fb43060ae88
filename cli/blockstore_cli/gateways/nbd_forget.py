"""The steps of `blockstore nbd forget`, in a gateway's state directory and in the selected store."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

import trio

from blockstore.api.devices import claims
from blockstore.api.internal import resources_of
from blockstore.client.session import VolumeSession
from blockstore.config import OPERATION_SECONDS
from blockstore.errors import BlockStoreError, InvalidRequest, NotFound
from blockstore.gateway.nbd.claim_driver import ClaimDriver
from blockstore.gateway.nbd.presence_driver import forget_when_idle
from blockstore.gateway.nbd.writer_tokens import WriterTokenStore
from blockstore_cli.files.transfers import open_async_store
from blockstore_cli.output import print_notice
from blockstore_cli.settings import settings

T = TypeVar("T")


def forget_device(tokens: WriterTokenStore, name: str) -> str:
    """Let a gateway serve a device again, and return a description of the outcome.

    Lifting a fence from another machine is safe: the fenced gateway still refuses by its own state.
    """

    async def fetch_fence(session: VolumeSession) -> bytes | None:
        fence = (await claims.fetch_use(session, OPERATION_SECONDS)).fence
        if fence is not None and tokens.is_pending(name):
            tokens.note_fence(name, claims.device_identity(session), fence)
        return fence

    fence = _try_in_store(name, fetch_fence)
    if tokens.is_pending(name):
        if not forget_when_idle(tokens, name, _show_progress):
            return (
                f"The gateway is not running. It will accept {name} unless an operation was forced or "
                "another gateway has used the device. In those cases, repeat this command while it runs."
            )
        _try_in_store(name, lambda session: ClaimDriver(session, tokens, "").apply_forget(OPERATION_SECONDS))
        return f"The gateway now accepts new connections to {name}."
    if fence is not None:
        trio.run(_in_store, name, lambda session: claims.lift_fence(session, fence, OPERATION_SECONDS))
        return (
            f"Gateways now accept new connections to {name}, except for the one that was using it. For that "
            "gateway, repeat this command on its host with its --state directory."
        )
    if tokens.is_known(name):
        return f"The gateway has released {name} and has not refused it since, so nothing was changed."
    error = NotFound(f"record of {name!r} in {tokens.directory}", "block device", name)
    error.next_step = "Pass the gateway's state directory with --state. The gateway's log shows the path."
    raise error


def _show_progress(remaining: int) -> None:
    if not remaining % 5:
        print_notice(f"Watching for clients that try to reconnect: {remaining} s left.")


def _try_in_store(name: str, step: Callable[[VolumeSession], Awaitable[T]]) -> T | None:
    """Run a step that the gateway would otherwise take at its next connection. Return None on failure."""
    try:
        settings().location()
    except InvalidRequest:
        return None
    try:
        return trio.run(_in_store, name, step)
    except BlockStoreError as error:
        print_notice(f"Continuing with the gateway's state alone. {error}")
        return None


async def _in_store(name: str, step: Callable[[VolumeSession], Awaitable[T]]) -> T:
    async with open_async_store(settings()) as store:
        device = await store.block_device(name)
        return await step(resources_of(store).find_session(device.view))
