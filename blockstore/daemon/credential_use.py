"""Which uses of credentials a node records, within one window of time. This module performs no I/O.

A window has at most one line for each certificate, address, volume and kind of access, and one last use for
each credential. Each sender has its own limit of lines, so that no client can hide the accesses of another.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from blockstore.codec.feature_level import LEVEL_WITH_CREDENTIAL_TERMS
from blockstore.codec.files.control_record import LastUseRecord, encode_record
from blockstore.control.state.views import Views, last_use_key

WINDOW_SECONDS = 300.0
LINES_PER_SENDER_MAX = 2_000
USES_PER_TRANSACTION_MAX: Final = 200


class VolumeAccess(NamedTuple):
    credential: str
    address: str
    volume: str
    is_change: bool
    gateway: str = ""  # The certificate of the gateway that has reported the access.


class UseWindow:
    def __init__(self) -> None:
        self._accesses: dict[str, set[VolumeAccess]] = {}
        self._credentials: set[str] = set()

    def is_first_use(self, credential: str) -> bool:
        """Note a credential's use, and return True if it is the first one in this window."""
        is_first = credential not in self._credentials
        self._credentials.add(credential)
        return is_first

    def format_line(self, access: VolumeAccess) -> str | None:
        """Note an access, and return its log line. Return None if this window needs none."""
        sender = access.gateway or access.credential
        accesses = self._accesses.setdefault(sender, set())
        if access in accesses or len(accesses) > LINES_PER_SENDER_MAX:
            return None
        accesses.add(access)
        if len(accesses) > LINES_PER_SENDER_MAX:
            return f"volume_access_omitted credential={sender!r} seconds={WINDOW_SECONDS:g}"
        return (
            f"volume_access credential={access.credential!r} address={access.address!r} "
            f"volume={access.volume!r} operation={'change' if access.is_change else 'read'}"
        ) + (f" gateway={access.gateway!r}" if access.gateway else "")


def list_use_puts(views: Views, uses: dict[str, float]) -> list[tuple[str, bytes]]:
    """Return the writes that record when credentials were used, except where any node just did."""
    if views.common_level() < LEVEL_WITH_CREDENTIAL_TERMS:
        return []
    return [
        (last_use_key(name), encode_record(LastUseRecord(when)))
        for name, when in uses.items()
        if (stored := views.last_use(name)) is None or abs(when - stored.when) >= WINDOW_SECONDS
    ]
