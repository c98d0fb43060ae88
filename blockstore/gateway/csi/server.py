"""A gRPC server on a Unix socket. This is the only module that imports grpcio."""

from __future__ import annotations

import logging
import threading
from collections.abc import Generator, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final
from urllib.parse import quote

import grpc

from blockstore.errors import BlockStoreError, InvalidRequest, of_path
from blockstore.gateway.csi.errors import CsiError, StatusCode, status_of
from blockstore.gateway.csi.messages import CsiRoute
from blockstore.gateway.csi.wire import decode_message, encode_message
from blockstore.runtime.net.sockets import listen_unix

CALLS_MAX: Final = 256
"""The number of concurrent calls, each with a thread. gRPC answers further ones with RESOURCE_EXHAUSTED."""
STOP_SECONDS: Final = 10.0
_DETAILS_CHARACTERS_MAX: Final = 600
"""An error message travels percent-encoded in a header, and clients refuse more than 8 KiB of headers."""
_GRPC_CODES: Final = {code: grpc.StatusCode[code.name] for code in StatusCode}

log = logging.getLogger("blockstore.csi")


@contextmanager
def serve_grpc(path: Path, routes: Iterable[CsiRoute]) -> Generator[None]:
    """Serve the routes on a Unix socket until the block exits. Other calls get UNIMPLEMENTED.

    A socket file that a dead process left behind is replaced.

    Raises:
        AddressInUse: Another process is listening on the socket.
    """
    path = path.absolute()
    _check_socket_path(path)
    with ThreadPoolExecutor(CALLS_MAX, "csi") as threads:
        server = grpc.server(threads, maximum_concurrent_rpcs=CALLS_MAX)
        for route in routes:
            methods: dict[str, grpc.RpcMethodHandler[bytes, bytes]] = {
                route.call.name: grpc.unary_unary_rpc_method_handler(partial(_answer, route))
            }
            server.add_generic_rpc_handlers(
                [grpc.method_handlers_generic_handler(route.call.service, methods)]
            )
        try:
            server.add_insecure_port(f"unix://{quote(bytes(path))}")
        except RuntimeError:
            raise InvalidRequest(f"Cannot listen on {path}. Choose a shorter path.") from None
        server.start()
        try:
            yield
        finally:
            server.stop(STOP_SECONDS).wait()


def _check_socket_path(path: Path) -> None:
    """Bind the path once, because gRPC would replace a live socket and does not report why binding failed."""
    try:
        listen_unix(str(path)).close()
        path.unlink()
    except BlockStoreError:
        raise
    except OSError as error:
        raise of_path(OSError(error.errno, error.strerror or str(error)), str(path)) from None


def _answer(route: CsiRoute, data: bytes, context: grpc.ServicerContext) -> bytes:
    try:
        return encode_message(route.handler(decode_message(route.call.request_type, data)))
    except (CsiError, BlockStoreError, OSError) as error:
        code, details = status_of(error), str(error)[:_DETAILS_CHARACTERS_MAX]
        log.warning("call_refused call=%s code=%s why=%r", route.call.name, code.name, details)
    except Exception as error:  # A bug must fail only this call.
        code, details = StatusCode.INTERNAL, repr(error)[:_DETAILS_CHARACTERS_MAX]
        log.exception("call_failed call=%s", route.call.name)
    return context.abort(_GRPC_CODES[code], details.encode(errors="backslashreplace").decode())


class VolumeLocks:
    """Admits one call at a time for each volume, and answers the others with ABORTED as CSI recommends."""

    def __init__(self) -> None:
        self._mutex = threading.Lock()
        self._busy: set[str] = set()

    @contextmanager
    def hold(self, name: str) -> Generator[None]:
        """Reserve `name` for the duration of the block."""
        with self._mutex:
            if name in self._busy:
                raise CsiError(StatusCode.ABORTED, f"Another call for {name!r} is in progress. Try again.")
            self._busy.add(name)
        try:
            yield
        finally:
            with self._mutex:
                self._busy.remove(name)
