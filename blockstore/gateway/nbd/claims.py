"""The decisions of an NBD gateway about claims: when to serve a device and when to release it.

NBD does not identify clients, so a gateway cannot tell a returning guest from a new one. It therefore refuses
a device whenever a guest that it has served may return to data that another writer has changed.
"""

from __future__ import annotations

from dataclasses import dataclass

from blockstore.devices.claims import DeviceUse
from blockstore.models.device_claim import ClaimState, released_token


@dataclass(frozen=True)
class SavedState:
    """What a gateway's state directory says about a device."""

    tokens: tuple[bytes, ...] = ()  # The newest and the previous token, unless released or forgotten.
    is_forget_unwatched: bool = False  # `nbd forget` ran while it could not watch for clients.
    forgotten: tuple[bytes, ...] = ()  # The claims and fences that `nbd forget` has given up.
    claims_deleted_device: bool = False  # A claim on an earlier device of this name was never released.


def owns_token(saved: SavedState, token: bytes) -> bool:
    """Return True if a device with this token has had no other writer since this gateway."""
    return bool(saved.tokens) and token in (*saved.tokens, released_token(saved.tokens[0]))


def may_serve(saved: SavedState, use: DeviceUse) -> bool:
    """Return True if the gateway may accept a connection to the device, or take it over."""
    if use.fence is not None or saved.claims_deleted_device:
        return False
    if not saved.tokens or owns_token(saved, use.token):
        return True
    record = use.record
    was_plain_takeover = record is None or (
        record.state is ClaimState.CLAIMED and record.token in saved.tokens
    )
    return saved.is_forget_unwatched and was_plain_takeover


def may_drop_tokens(token: bytes, use: DeviceUse) -> bool:
    """Return True if a gateway whose clients have left cleanly may serve new clients without `nbd forget`.

    That is the case if it has released its claim, or if another gateway took over, as in a live migration.
    """
    if released_token(token) in (use.token, use.record and use.record.token):
        return True
    return use.state in (ClaimState.CLAIMED, ClaimState.RELEASED)


@dataclass
class NbdClient:
    """One connection. Times are readings of the logical clock of its `ClientTracker`."""

    opened_at: int
    wrote_at: int = 0
    has_unreported_write: bool = False  # See `use_reporter.py`.


class ClientTracker:
    """The connections to one device, and whether a guest whose connection broke may still return.

    A guest counts as having returned when a connection that was opened after its last write has written.
    A connection that only reads, such as that of `qemu-img info`, therefore never stands in for a guest.
    """

    def __init__(self) -> None:
        self.n_open = 0
        self._clock = 1
        self._lost_writer_at = 0  # The last write of any connection that broke.
        self._newest_writer_at = 0  # When the newest connection that has written was opened.
        self._has_lost_reader = False
        self._was_refused = False

    def open(self) -> NbdClient:
        """Register a new connection."""
        self.n_open += 1
        self._clock += 1
        return NbdClient(self._clock)

    def note_write(self, client: NbdClient) -> None:
        """Record that a connection has sent a write."""
        client.wrote_at, client.has_unreported_write = self._clock, True
        self._newest_writer_at = max(self._newest_writer_at, client.opened_at)

    def note_restart(self) -> None:
        """Record that the connections of the previous gateway process broke."""
        self._lost_writer_at = self._clock

    def note_refusal(self) -> None:
        """Record that a guest kept using the device after a takeover, so it has not migrated away."""
        self._was_refused = True

    def close(self, client: NbdClient, *, is_clean: bool) -> bool:
        """Unregister a connection, and return True if the claim is to be released."""
        self.n_open -= 1
        if not is_clean:
            self._lost_writer_at = max(self._lost_writer_at, client.wrote_at)
            self._has_lost_reader |= not client.wrote_at and bool(self._newest_writer_at)
            return False
        if client.wrote_at:
            self._has_lost_reader = False
        is_guest_missing = self._has_lost_reader or 0 < self._lost_writer_at >= self._newest_writer_at
        return not (self.n_open or is_guest_missing or self._was_refused)
