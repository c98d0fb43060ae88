"""Calls from the owner of one volume to the owner of another."""

from __future__ import annotations

from typing import cast

from blockstore.codec.messages import VolumeCall, VolumeOp, VolumeRequest, WireStruct
from blockstore.codec.wire.general_messages import check_response
from blockstore.errors import NotFound, NotOwner
from blockstore.ids import RequestId, VolumeId
from blockstore.runtime.deadlines import Attempt
from blockstore.volume.chunks.node_services import OwnerServices


async def call_owner[R: WireStruct](
    services: OwnerServices, volume: VolumeId, request: RequestId, op: VolumeRequest[R]
) -> R:
    """Make one attempt at a request without a payload, at the owner that the local replica names."""
    record = services.control.views.volume(volume)
    if record is None:
        raise NotFound(f"volume {volume}")
    if (address := services.nodes.address_of_node(record.owner)) is None:
        raise NotOwner(volume, record.owner, record.epoch)
    message = VolumeCall(volume, record.epoch, request, 0, cast("VolumeOp", op))
    response = await services.caller.call(address, message, (), Attempt(services.clock.now()))
    response.payload.release()
    return check_response(op, response.message)
