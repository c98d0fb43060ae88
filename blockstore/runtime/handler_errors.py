"""Exception handling for RPC handlers, shared by all transports."""

from __future__ import annotations

import logging
from typing import Final, Protocol

from blockstore.errors import BlockStoreError
from blockstore.runtime.interfaces import FindProgress, Handler, IncomingCall

log: Final = logging.getLogger("blockstore.lanes")


def dispatch_call(handler: Handler, call: IncomingCall) -> None:
    """Run the handler, and turn any exception into an error response."""
    try:
        handler(call)
    except Exception as error:
        fail_call(call, error)


def fail_call(call: IncomingCall, error: Exception) -> None:
    """Respond to the call with `error`. An unexpected exception is logged and sent as an internal error.

    Handlers that run in their own task use this too, so that a bug in one request cannot crash the daemon.
    """
    if not isinstance(error, BlockStoreError):
        log.error("peer %s: handling %s failed", call.peer, type(call.message).__name__, exc_info=error)
        error = BlockStoreError("Internal error. See the log of the node that handled the request.")
    call.fail(error)


class HeldCall(IncomingCall, Protocol):
    """A pending request, as its server tracks it."""

    moved_at: float  # its arrival, or the last progress that was reported


def has_advanced(call: HeldCall, find_progress: FindProgress) -> bool:
    """Return True if the work for the call has advanced since the last check. An error fails the call."""
    before = call.moved_at
    try:
        call.moved_at = max(before, find_progress(call.message))
    except Exception as error:
        fail_call(call, error)
    return call.moved_at > before
