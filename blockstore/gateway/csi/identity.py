"""The Identity service, which the controller and the node plugin both serve."""

from __future__ import annotations

from blockstore.gateway.csi import messages
from blockstore.gateway.csi.messages import CsiRoute, EnumValue, PluginCapability
from blockstore.gateway.csi.names import DRIVER_NAME
from blockstore.version import RELEASE


def identity_routes() -> list[CsiRoute]:
    """Return the routes of the Identity service.

    CSI requires every process of a driver to report the same capabilities. Probe does not ask the store,
    because a failed probe restarts the process, which would not end an outage of the store.
    """
    info = messages.GetPluginInfoResponse(DRIVER_NAME, RELEASE)
    capabilities = messages.GetPluginCapabilitiesResponse(
        (
            PluginCapability(service=EnumValue(messages.PluginService.CONTROLLER_SERVICE)),
            PluginCapability(volume_expansion=EnumValue(messages.VolumeExpansion.ONLINE)),
        )
    )
    return [
        messages.GET_PLUGIN_INFO.served_by(lambda _: info),
        messages.GET_PLUGIN_CAPABILITIES.served_by(lambda _: capabilities),
        messages.PROBE.served_by(lambda _: messages.ProbeResponse(messages.BoolValue(True))),
    ]
