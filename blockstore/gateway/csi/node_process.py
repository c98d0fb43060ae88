"""The life cycles of the node plugin and the mounter.

Both exit on SIGTERM or Ctrl-C, but only when no mount depends on them. Further signals are ignored.
"""

from __future__ import annotations

import logging
import os
import signal
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path

from blockstore.codec.credential import read_bundle
from blockstore.errors import InvalidRequest, of_path
from blockstore.gateway.csi import messages
from blockstore.gateway.csi.identity import identity_routes
from blockstore.gateway.csi.messages import CsiRoute, PluginInfo, RegistrationStatus
from blockstore.gateway.csi.mounter import Mounter
from blockstore.gateway.csi.names import DRIVER_NAME
from blockstore.gateway.csi.node_link import MounterLink
from blockstore.gateway.csi.wire import Message
from blockstore.runtime.machine.service import configure_logging, raise_descriptor_limit

log = logging.getLogger("blockstore.csi")


def registration_routes(endpoint: str, on_status: Callable[[RegistrationStatus], None]) -> list[CsiRoute]:
    """Return the routes of the registration socket. `endpoint` is the CSI socket's path on the host."""

    def notify(status: RegistrationStatus) -> Message:
        on_status(status)
        return Message()

    info = PluginInfo("CSIPlugin", DRIVER_NAME, endpoint, ("1.0.0",))
    return [
        messages.GET_INFO.served_by(lambda _: info),
        messages.NOTIFY_REGISTRATION_STATUS.served_by(notify),
    ]


def run_node_plugin(
    node_name: str, socket_path: Path, registration_path: Path | None, state_directory: Path
) -> None:
    """Serve the Identity and Node services until a signal arrives.

    Raises:
        InvalidRequest: The kubelet refused the registration. It tries again only with a new socket.
    """
    # The mounter needs neither grpcio nor its memory.
    from blockstore.gateway.csi.node_driver import NodeService
    from blockstore.gateway.csi.server import serve_grpc

    configure_logging()
    raise_descriptor_limit()
    stop = _StopRequest()

    def note_registration(status: RegistrationStatus) -> None:
        if status.plugin_registered:
            log.info("plugin_registered node=%s", node_name)
        else:
            stop.fail(InvalidRequest(f"The kubelet refused to register the driver: {status.error}"))

    try:
        socket_path.parent.mkdir(mode=0o750, exist_ok=True)
    except OSError as error:
        raise of_path(error, str(socket_path.parent)) from None
    mounter = MounterLink(state_directory)
    with ExitStack() as stack:
        stack.callback(mounter.leave)
        routes = [*identity_routes(), *NodeService(node_name, mounter).routes()]
        stack.enter_context(serve_grpc(socket_path, routes))
        mounter.start()
        if registration_path is not None:
            routes = registration_routes(str(socket_path.absolute()), note_registration)
            stack.enter_context(serve_grpc(registration_path, routes))
        stop.wait()


def run_mounter(
    state_directory: Path,
    store_options: Sequence[str],
    credentials: str | None,
    check_store: Callable[[], None],
) -> None:
    """Serve the plugin's mounts until a signal arrives. Readiness requires that `check_store` passes.

    Raises:
        InvalidRequest: The credential file is missing or malformed. The plugin keeps the mounts.
    """
    if credentials is not None:
        read_bundle(credentials)
    configure_logging()
    raise_descriptor_limit()
    mounter = Mounter(state_directory, store_options)
    try:
        mounter.lock()
        stop = _StopRequest()
        mounter.start(check_store)
    except OSError as error:
        raise of_path(error, str(state_directory)) from None
    stop.wait()
    mounter.hand_over()


class _StopRequest:
    """Set by SIGTERM and SIGINT. A handler alone would miss a signal that another thread receives."""

    def __init__(self) -> None:
        self._reader, self._writer = os.pipe()
        self._failure: Exception | None = None
        os.set_blocking(self._writer, False)
        signal.set_wakeup_fd(self._writer, warn_on_full_buffer=False)
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, lambda *_: None)

    def fail(self, failure: Exception) -> None:
        self._failure = failure
        os.write(self._writer, b"\0")

    def wait(self) -> None:
        """Return after a signal, or raise the error that was passed to `fail`."""
        os.read(self._reader, 1)
        if self._failure is not None:
            raise self._failure
