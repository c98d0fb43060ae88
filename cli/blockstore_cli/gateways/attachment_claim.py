"""Claims and fences of attached devices. An attachment's gateway does not run before or after it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path

import trio

from blockstore import aio
from blockstore.api.internal import resources_of, view_of
from blockstore.client.session import VolumeSession
from blockstore.config import OPERATION_SECONDS
from blockstore.devices.claims import device_identity, fetch_use, lift_fence, release_claim
from blockstore.errors import BlockStoreError, NotFound, TakenOver
from blockstore.gateway.nbd.writer_tokens import WriterTokenStore


def check_fence(name: str, options: list[str], *, forget: bool) -> None:
    """Raise `TakenOver` if a forced operation has fenced the device, or lift the fence if `forget` is set."""

    async def check(session: VolumeSession) -> None:
        fence = (await fetch_use(session, OPERATION_SECONDS)).fence
        if fence is None:
            return
        if not forget:
            error = TakenOver(f"Block device {name!r}")
            error.next_step = (
                "An operation was forced while the device was in use. Make sure that its previous user has "
                "stopped, then attach the device with --forget."
            )
            raise error
        await lift_fence(session, fence, OPERATION_SECONDS)

    trio.run(_with_session, name, options, check)


def release_attachment_claim(name: str, state: Path, options: list[str]) -> None:
    """Release the claim if the device still has the gateway's token. A fence stays in place.

    Args:
        name: The attached device or snapshot.
        state: The state directory of the gateway, which must have stopped.
        options: The gateway's options, which identify the store.
    """
    if not any(state.glob("*.writer")):  # The gateway is not the device's writer.
        return

    async def release(session: VolumeSession) -> None:
        # The second token in the file may belong to another gateway.
        for token in WriterTokenStore(state).read(name, device_identity(session)).tokens[:1]:
            await release_claim(session, token, OPERATION_SECONDS)

    try:
        with suppress(NotFound):  # The device was deleted.
            trio.run(_with_session, name, options, release)
    except BlockStoreError as error:
        error.next_step = (
            f"The disk is detached, but the store may still show {name} as in use. Run the command again, or "
            "pass --force to leave the device marked as in use."
        )
        raise


async def _with_session(
    name: str, options: list[str], action: Callable[[VolumeSession], Awaitable[None]]
) -> None:
    """Open the device in the store that the gateway's options identify, and run `action` on it."""
    values = dict(zip(options[::2], options[1::2], strict=False))
    async with aio.open(
        values["--store"],
        credentials=values.get("--credentials"),
        create=False,
        read_only="--read-only" in options,
    ) as store:
        view = view_of(await store.block_device(name))
        await action(resources_of(store).find_session(view))
