"""State that travels in URLs, so that any gateway can continue from it. This module does no I/O.

A value is signed with the viewer's secret, so nobody else can make a page show or do something with it. It is
not encrypted.
"""

from __future__ import annotations

import base64
import hmac
import zlib
from typing import Final

import msgspec

from blockstore.gateway.web.viewer import Viewer
from blockstore.version import RELEASE

SIGNATURE_BYTES: Final = 16


def seal(viewer: Viewer, value: msgspec.Struct) -> str:
    """Encode a value as text that needs no escaping in a URL."""
    data = zlib.compress(msgspec.json.encode(value), wbits=-zlib.MAX_WBITS)
    return base64.urlsafe_b64encode(_sign(viewer, type(value), data) + data).decode().rstrip("=")


def unseal[T: msgspec.Struct](viewer: Viewer, kind: type[T], text: bytes) -> T | None:
    """Return the value, or None unless this release has sealed it for this viewer."""
    try:
        raw = base64.urlsafe_b64decode(text + b"==")
    except ValueError:
        return None
    signature, data = raw[:SIGNATURE_BYTES], raw[SIGNATURE_BYTES:]
    if not hmac.compare_digest(signature, _sign(viewer, kind, data)):
        return None
    return msgspec.json.decode(zlib.decompress(data, wbits=-zlib.MAX_WBITS), type=kind)


def _sign(viewer: Viewer, kind: type, data: bytes) -> bytes:
    purpose = f"web UI {RELEASE} {kind.__name__} {viewer.name}\n".encode()
    return hmac.digest(viewer.key.secret.encode(), purpose + data, "sha256")[:SIGNATURE_BYTES]
