"""The check of a server's certificate, for connections that do not know the cluster's members yet."""

from __future__ import annotations

from blockstore.codec.credential import identity_of
from blockstore.errors import PermissionDenied
from blockstore.runtime.interfaces import Address


def check_server(address: Address, der: bytes) -> None:
    """Reject a server that does not present a node certificate. The same authority also signs clients."""
    kind, name = identity_of(der)
    if kind != "node":
        raise PermissionDenied(
            f"The server presented the certificate of {kind} {name} instead of a node certificate."
        )
