"""Claims: the record in a block device that an NBD gateway is using it.

A claim is made, released or replaced by a fence in the same batch that changes the writer key, on condition
that the key is unchanged. The journal therefore orders it against all writes. See docs/design/nbd.md.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass

from msgspec.structs import replace

from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.codec.messages import ABSENT, ANY, KeyWrite, WriteMany
from blockstore.devices.fencing import DeviceWriterState, fetch_mark, put_token
from blockstore.devices.reading import fetch_size
from blockstore.errors import NotFound, PreconditionFailed
from blockstore.formatting import escape_name
from blockstore.models.block import TOKEN_BYTES
from blockstore.models.bucket import is_missing_object
from blockstore.models.device_claim import (
    CLAIM_KEY,
    CLAIM_VERSION,
    ClaimRecord,
    ClaimState,
    decode_claim,
    encode_claim,
    released_token,
)
from blockstore.models.write_scheduler import WakeEvent


@dataclass(frozen=True)
class DeviceClaim:
    """The NBD gateway that is using a block device.

    Attributes:
        host: The name of the gateway's machine.
        server: The gateway's socket or address.
        since: When the gateway claimed the device, as a Unix timestamp.
    """

    host: str
    server: str
    since: float


@dataclass(frozen=True)
class DeviceUse:
    """The writer key and the claim record of a device at one point in time."""

    sequence: int
    token: bytes
    record: ClaimRecord | None
    record_sequence: int

    @property
    def state(self) -> ClaimState | None:
        """The state of the record, or None if there is no valid one."""
        return None if self.record is None else self.record.state_for(self.token)

    @property
    def claim(self) -> DeviceClaim | None:
        """The current claim, if any."""
        if self.record is None or self.state is not ClaimState.CLAIMED:
            return None
        return DeviceClaim(self.record.host, self.record.server, self.record.since)

    @property
    def fence(self) -> bytes | None:
        """The ID of the fence, if any, which is the token of the claim that it replaced."""
        return self.record.token if self.record is not None and self.state is ClaimState.FENCED else None


def device_identity(session: VolumeSession) -> str:
    """Return a string that distinguishes the device from its copies and from later ones with its name."""
    return f"{session.cluster.cluster_id} {session.volume}"


def device_in_use(name: str, claim: DeviceClaim) -> PreconditionFailed:
    """Return the error for an operation that a claim prevents."""
    error = PreconditionFailed(
        f"Block device {name!r} is in use by the NBD gateway at {escape_name(claim.server)} on host "
        f"{escape_name(claim.host)}. Stop the client that uses it, or force the operation."
    )
    error.next_step = (
        "Shut down the guest or detach the device, then try again. A client that crashed or exited without "
        "disconnecting, as fio does, also leaves a claim. To clear it, run `blockstore nbd forget` on that "
        "host with the gateway's --state directory. Alternatively, pass `--force` (`force=True` in Python). "
        "Every gateway then refuses the device until you run `blockstore nbd forget`."
    )
    return error


async def fetch_use(session: VolumeSession, timeout: TimeLimit) -> DeviceUse:
    """Return the device's writer token together with its claim record."""
    sequence, mark = await fetch_mark(session, timeout)
    while True:
        try:
            entry = await session.fetch_entry(CLAIM_KEY, 0, timeout)
        except NotFound as error:
            if not is_missing_object(error):
                raise
            return DeviceUse(sequence, mark.token, None, ABSENT)
        record = decode_claim(entry.meta)
        if record.identity != device_identity(session):
            return DeviceUse(sequence, mark.token, None, entry.sequence)
        token = mark.token
        if record.token != token:  # The record is either void or newer than the token that was read.
            sequence, mark = await fetch_mark(session, timeout)
        if mark.token == token:
            return DeviceUse(sequence, token, record, entry.sequence)


async def fetch_claim(session: VolumeSession, timeout: TimeLimit) -> DeviceClaim | None:
    """Return the claim of the gateway that is using the device, or None if it is not in use."""
    return (await fetch_use(session, timeout)).claim


async def take_over_unclaimed(
    session: VolumeSession, new_wake: Callable[[], WakeEvent], timeout: TimeLimit, *, force: bool
) -> DeviceWriterState:
    """Become the device's writer unless a gateway has claimed it. With `force`, fence that gateway.

    Raises:
        PreconditionFailed: The device is in use and `force` is false. Nothing was changed.
    """

    async def agree(use: DeviceUse) -> ClaimRecord | None:
        if use.record is None or use.claim is None:
            return None
        if not force:
            raise device_in_use(session.name, use.claim)
        return replace(use.record, state=ClaimState.FENCED)

    await fetch_size(session, 0, timeout)  # Fails if the device's creation was interrupted.
    return await _take_over(session, session.cluster.rng.randbytes(TOKEN_BYTES), agree, new_wake, timeout)


async def claim_device(
    session: VolumeSession,
    token: bytes,
    claim: DeviceClaim,
    agree: Callable[[DeviceUse], Awaitable[None]],
    new_wake: Callable[[], WakeEvent],
    timeout: TimeLimit,
) -> DeviceWriterState:
    """Take over with `token` and claim the device, but only if `agree` accepts its state by not raising."""

    async def new_record(use: DeviceUse) -> ClaimRecord:
        await agree(use)
        held = use.claim
        since = held.since if held and (held.host, held.server) == (claim.host, claim.server) else claim.since
        identity = device_identity(session)
        return ClaimRecord(
            CLAIM_VERSION, ClaimState.CLAIMED, identity, token, claim.host, claim.server, since
        )

    return await _take_over(session, token, new_record, new_wake, timeout)


async def release_claim(session: VolumeSession, token: bytes, timeout: TimeLimit) -> DeviceUse:
    """Release the claim made with `token` if the device still has that token, and return the new state.

    The token is replaced, so each write in flight either has been applied or never will be.
    """
    while (use := await fetch_use(session, timeout)).token == token:
        successor, record = released_token(token), None
        if use.record is not None and use.claim is not None:
            record = replace(use.record, state=ClaimState.RELEASED, token=successor)
        with suppress(PreconditionFailed):  # The device was taken over or held in the meantime.
            await _swap(session, use, successor, record, timeout)
    return use


async def lift_fence(session: VolumeSession, fence: bytes, timeout: TimeLimit) -> None:
    """Remove the fence with this ID, if the device still has it. The current writer is not disturbed."""
    while (use := await fetch_use(session, timeout)).record is not None and use.fence == fence:
        meta = encode_claim(replace(use.record, state=ClaimState.RELEASED))
        with suppress(PreconditionFailed):
            await session.request(WriteMany((KeyWrite(CLAIM_KEY, meta, 0, 0, use.record_sequence),)), timeout)


async def _take_over(
    session: VolumeSession,
    token: bytes,
    agree: Callable[[DeviceUse], Awaitable[ClaimRecord | None]],
    new_wake: Callable[[], WakeEvent],
    timeout: TimeLimit,
) -> DeviceWriterState:
    """Store `token` and the record that `agree` returns, provided that the state it saw is still current."""
    while True:
        use = await fetch_use(session, timeout)
        record = await agree(use)
        with suppress(PreconditionFailed):  # The device was taken over or held in the meantime.
            sequence = await _swap(session, use, token, record, timeout)
            size = await fetch_size(session, 0, timeout)
            return DeviceWriterState(token, session.cluster.rng.getrandbits(64), sequence, size, new_wake)


async def _swap(
    session: VolumeSession, use: DeviceUse, token: bytes, record: ClaimRecord | None, timeout: TimeLimit
) -> int:
    """Replace the token, and the record if one is given. Return the writer key's new sequence."""
    changes = [] if record is None else [KeyWrite(CLAIM_KEY, encode_claim(record), 0, 0, ANY)]
    return await put_token(session, token, use.sequence, timeout, changes)
