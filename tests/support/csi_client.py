"""A CSI client that makes the calls of the kubelet and of the sidecars over a Unix socket."""

from __future__ import annotations

from collections.abc import Generator, Iterable
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import grpc

from blockstore.gateway.csi.errors import CsiError, StatusCode
from blockstore.gateway.csi.messages import (
    AccessMode,
    CsiCall,
    CsiRoute,
    EnumValue,
    MountVolume,
    VolumeCapability,
)
from blockstore.gateway.csi.server import serve_grpc
from blockstore.gateway.csi.wire import decode_message, encode_message


class CsiClient:
    def __init__(self, path: Path, timeout_seconds: float = 120) -> None:
        self.path, self.timeout_seconds = path, timeout_seconds
        options = [("grpc.initial_reconnect_backoff_ms", 100), ("grpc.max_reconnect_backoff_ms", 200)]
        self._channel = grpc.insecure_channel(f"unix://{path}", [*options, ("grpc.enable_http_proxy", 0)])

    def __enter__(self) -> CsiClient:
        return self

    def __exit__(self, *_: object) -> None:
        self._channel.close()

    def call[ResponseT](self, call: CsiCall[Any, ResponseT], **fields: Any) -> ResponseT:
        """Make a call with these request fields, once the server listens. Raise CsiError if it fails."""
        response = self.call_raw(call.path, encode_message(call.request_type(**fields)))
        return decode_message(call.response_type, response)

    def status(self, call: CsiCall[Any, Any], **fields: Any) -> StatusCode | None:
        """Make a call and return the code of its error, or None if it succeeds."""
        try:
            self.call(call, **fields)
        except CsiError as error:
            return error.code
        return None

    def call_raw(self, path: str, request: bytes) -> bytes:
        try:
            return self._channel.unary_unary(path)(request, self.timeout_seconds, wait_for_ready=True)
        except grpc.RpcError as error:
            if error.code().name not in StatusCode.__members__:
                raise
            raise CsiError(StatusCode[error.code().name], error.details() or "") from None


def mount_capability(mode: int = AccessMode.MULTI_NODE_MULTI_WRITER, **mount: Any) -> VolumeCapability:
    return VolumeCapability(mount=MountVolume(**mount), access_mode=EnumValue(mode))


@contextmanager
def serving(routes: Iterable[CsiRoute]) -> Generator[CsiClient]:
    """Serve the routes in this process, on a socket with a short path, and yield a client."""
    with TemporaryDirectory(prefix="csi-") as directory:
        path = Path(directory) / "csi.sock"
        with serve_grpc(path, routes), CsiClient(path) as client:
            yield client
