"""Translation of socket and TLS errors, for both the blocking and the async transports."""

from __future__ import annotations

import ssl
from typing import Final

from blockstore.error_codes import peer_closed, peer_without_tls
from blockstore.errors import BlockStoreError, ConnectionLost, PermissionDenied

NOT_TLS: Final = "WRONG_VERSION_NUMBER"
"""OpenSSL's error reason when the peer does not speak TLS."""


def translate_socket_error(error: OSError) -> BlockStoreError:
    """Convert a socket or TLS error to the corresponding BlockStoreError."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return PermissionDenied(
            f"the peer's certificate was not issued by this cluster: {error.verify_message}"
        )
    if isinstance(error, ssl.SSLEOFError | ssl.SSLZeroReturnError):
        return peer_closed()
    if isinstance(error, ssl.SSLError):
        reason = error.reason or str(error)
        if "ALERT" in reason and any(
            word in reason for word in ("CERTIFICATE", "UNKNOWN_CA", "ACCESS_DENIED")
        ):
            return PermissionDenied(f"the peer refused our certificate: {_format_tls_reason(reason)}")
        if reason == NOT_TLS:
            return peer_without_tls()
        return ConnectionLost(f"TLS failed: {_format_tls_reason(reason)}")
    return ConnectionLost(error.strerror or str(error))


def _format_tls_reason(reason: str) -> str:
    """Convert an OpenSSL reason code to lowercase words."""
    return reason.lower().replace("_", " ")
