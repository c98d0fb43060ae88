"""Registration with the kubelet, which watches a directory for sockets. It needs no registrar sidecar."""

from __future__ import annotations

from collections.abc import Callable

from blockstore.gateway.csi import messages
from blockstore.gateway.csi.messages import CsiRoute, PluginInfo, RegistrationStatus
from blockstore.gateway.csi.names import DRIVER_NAME
from blockstore.gateway.csi.wire import Message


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
