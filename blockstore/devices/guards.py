"""Guards that keep a rollback, restore, shrink or delete from changing a device under an NBD client.

An early check gives a refusal before any prompt or snapshot. The decisive check is a batch that is
conditional on the writer key, so it cannot race with a gateway's first write. See docs/design/block.md.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit, seconds
from blockstore.codec.messages import KeyWrite, WriteMany
from blockstore.devices.claims import (
    DeviceClaim,
    DeviceUse,
    device_identity,
    device_in_use,
    fetch_claim,
    fetch_use,
    take_over_unclaimed,
)
from blockstore.devices.fencing import DeviceWriterState
from blockstore.errors import (
    BlockStoreError,
    Busy,
    Corrupt,
    NoSpace,
    PermissionDenied,
    PreconditionFailed,
    QuorumLost,
    ReadOnlyVolume,
    Unavailable,
    UnknownFormat,
)
from blockstore.formatting import escape_name
from blockstore.models.block import TOKEN_BYTES, WRITER_KEY
from blockstore.models.device_claim import CLAIM_KEY, CLAIM_VERSION, ClaimRecord, ClaimState, encode_claim
from blockstore.models.write_scheduler import WakeEvent
from blockstore.public import public

UNSERVED_SECONDS: Final = 10.0
"""A delete that must work without an owner waits this long for one, which outlasts a failover."""

UNSERVED_ERRORS: Final = (Unavailable, QuorumLost, Busy, Corrupt, UnknownFormat)
"""The errors which mean that a device's claim cannot be read or changed."""


@public("blockstore")
@dataclass(frozen=True)
class ClaimStatus:
    """Whether an NBD gateway is using a block device.

    Attributes:
        in_use: A gateway has written to the device and has not released its claim.
        fenced: An operation was forced. Every gateway refuses the device until `blockstore nbd forget`.
        host: The machine of the gateway that is using the device or was fenced, or "" if there is none.
        server: That gateway's socket or address, or "".
        since: When that gateway claimed the device, as a Unix timestamp, or 0.
    """

    in_use: bool = False
    fenced: bool = False
    host: str = ""
    server: str = ""
    since: float = 0.0


async def fetch_claim_status(session: VolumeSession, timeout: TimeLimit) -> ClaimStatus:
    """Return the device's claim or fence."""
    use = await fetch_use(session, timeout)
    in_use, fenced, record = use.claim is not None, use.fence is not None, use.record
    if record is None or not (in_use or fenced):
        return ClaimStatus()
    return ClaimStatus(in_use, fenced, record.host, record.server, record.since)


async def check_unclaimed(session: VolumeSession, timeout: TimeLimit) -> None:
    """Raise `PreconditionFailed` if a gateway is using the device. This is only the early check."""
    if (claim := await fetch_claim(session, timeout)) is not None:
        raise device_in_use(session.name, claim)


async def take_over_guarded(
    session: VolumeSession, new_wake: Callable[[], WakeEvent], timeout: TimeLimit, *, force: bool
) -> DeviceWriterState:
    """Take over like `take_over_unclaimed`, as a writer that may roll back and shrink the device."""
    writer = await take_over_unclaimed(session, new_wake, timeout, force=force)
    writer.has_checked_claim = True
    return writer


async def guard_writer(
    session: VolumeSession, writer: DeviceWriterState, timeout: TimeLimit, *, force: bool
) -> None:
    """Refuse if a plain open for writing displaced a gateway's claim. With `force`, turn it into a fence.

    The open has stopped that gateway, but its guest may still run and reconnect through another one.

    Raises:
        PreconditionFailed: The claim was never released and `force` is false. Nothing was changed.
        TakenOver: `writer` is no longer the device's writer.
    """
    writer.check(session.name)
    while not writer.has_checked_claim:
        use = await fetch_use(session, timeout)
        if use.token != writer.token:
            error = writer.mark_taken_over(session.name)
            if use.claim is not None:
                error.next_step = (
                    f"The NBD gateway on host {escape_name(use.claim.host)} is using the device."
                )
            raise error
        record = use.record
        if record is None or record.state is not ClaimState.CLAIMED:
            return
        if not force:
            raise device_in_use(session.name, DeviceClaim(record.host, record.server, record.since))
        with suppress(PreconditionFailed):  # The device was taken over or held in the meantime.
            await _put_record(session, use, use.token, replace(record, state=ClaimState.FENCED), timeout)


async def fence_claim(session: VolumeSession, timeout: TimeLimit, *, force: bool) -> DeviceUse:
    """Refuse a claimed device or, with `force`, fence its gateway. Return a state that has no claim.

    Unlike a takeover, this needs no readable header and leaves an unclaimed device's writer alone.
    """
    while True:
        use = await fetch_use(session, timeout)
        if use.record is None or use.claim is None:
            return use
        if not force:
            raise device_in_use(session.name, use.claim)
        token = session.cluster.rng.randbytes(TOKEN_BYTES)
        with suppress(PreconditionFailed):
            await _put_record(session, use, token, replace(use.record, state=ClaimState.FENCED), timeout)


@asynccontextmanager
async def guard_deletion(
    session: VolumeSession, timeout: TimeLimit, *, force: bool, even_unserved: bool
) -> AsyncGenerator[None]:
    """Keep gateways from claiming the device while the block deletes it.

    The control plane deletes volumes, so a deletion cannot be conditional on the writer key. The device is
    fenced instead. A refused deletion removes that fence, but not one that replaced a claim.

    Args:
        session: The device's session.
        timeout: The limit for each request.
        force: Fence a gateway that is using the device, instead of refusing.
        even_unserved: Continue without the guard if the device's claim cannot be read or changed.
    """
    previous, limit = None, min(seconds(timeout), UNSERVED_SECONDS) if even_unserved else timeout
    try:
        previous = await _fence_for_deletion(session, limit, force=force)
    except NoSpace:
        pass  # The claim was checked, and deleting is the way out of a full store.
    except ReadOnlyVolume:
        pass  # No gateway can claim the device either.
    except UNSERVED_ERRORS:
        if not even_unserved:
            raise
    try:
        yield
    except BlockStoreError as error:
        if previous is None:
            raise
        if not isinstance(error, PermissionDenied) or not await _undo_fence(session, *previous, timeout):
            error.next_step = (
                "If the device still exists, NBD gateways refuse it. Delete it again, or run `blockstore nbd "
                f"forget {session.name}` to keep it."
            )
        raise


async def _fence_for_deletion(
    session: VolumeSession, timeout: TimeLimit, *, force: bool
) -> tuple[bytes, ClaimRecord | None] | None:
    """Fence the device. Return the fence's ID and the record it replaced, unless it was fenced already."""
    while True:
        use = await fence_claim(session, timeout, force=force)
        if use.fence is not None:
            return None
        fence = session.cluster.rng.randbytes(TOKEN_BYTES)
        record = ClaimRecord(CLAIM_VERSION, ClaimState.FENCED, device_identity(session), fence, "", "", 0.0)
        with suppress(PreconditionFailed):  # A gateway may have claimed the device, so check again.
            await _put_record(session, use, use.token, record, timeout)
            return fence, use.record


async def _undo_fence(
    session: VolumeSession, fence: bytes, record: ClaimRecord | None, timeout: TimeLimit
) -> bool:
    """Put back the record that a deletion's fence replaced. Return False if that fails."""
    try:
        while (use := await fetch_use(session, timeout)).fence == fence:
            with suppress(PreconditionFailed):
                await _put_record(session, use, use.token, record, timeout)
    except BlockStoreError:
        return False
    return True


async def _put_record(
    session: VolumeSession, use: DeviceUse, token: bytes, record: ClaimRecord | None, timeout: TimeLimit
) -> None:
    """Store the token and the record, provided that `use` is still current.

    Storing even the same token fails every takeover in flight. A writer with that token just retries.
    """
    meta = None if record is None else encode_claim(record)
    changes = (
        KeyWrite(CLAIM_KEY, meta, 0, 0, use.record_sequence),
        KeyWrite(WRITER_KEY, token, 0, 0, use.sequence),
    )
    await session.request(WriteMany(changes), timeout)
