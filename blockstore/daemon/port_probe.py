"""Probes of the live peers through their data ports; `control/health/impairments.py` records the results.

A probe first opens and closes a TCP connection, because a firewall may pass only established ones. It then
exchanges a message that needs full-sized packets in both directions, to which the peer adds its diagnosis.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import astuple

import trio

from blockstore.codec.messages import Diagnosis, ProbeNode
from blockstore.control.health.impairments import BLOCKED_PORT, CAUSES, LARGE_PACKETS, ProbeHistory, diagnose
from blockstore.control.health.links import link
from blockstore.control.relay.probes import Rotation
from blockstore.control.service import ControlPlane
from blockstore.daemon.backends import NodeBackend
from blockstore.errors import BlockStoreError, Busy, ConnectionLost, DeadlineExceeded
from blockstore.ids import NodeId
from blockstore.runtime.deadlines import Attempt
from blockstore.runtime.disk_latency import stalled_seconds
from blockstore.runtime.interfaces import Address, DiskIo, IncomingCall, Network
from blockstore.runtime.roles import authorize_call

INTERVAL_SECONDS = 2.0
IDLE_CHECKS = 3
"""An idle node pauses about this many seconds longer between rounds."""
RETRY_SECONDS = 0.5
TIMEOUT_SECONDS = 2.0

PORTS_PER_ROUND = 16
"""If heartbeats are relayed, a round probes this many nodes in rotation, and as many that failed before."""

PADDING = bytes(10_000)
"""The payload of a probe and of its response, which exceeds a jumbo frame."""


class _SeparateAddress(Address):
    """An address that differs from the ordinary one only in its type, and so gets its own connection.

    Repeated probes use it. They then neither wait behind data on a saturated link, nor block the shared
    connection with a packet that never arrives.
    """

    __slots__ = ()


async def probe_data_ports(
    control: ControlPlane, network: Network, backend: NodeBackend, history: ProbeHistory
) -> None:
    """Probe the nodes whose heartbeats arrive, and record the results, until cancelled."""
    clock = backend.clock

    async def probe(node: NodeId, is_cut: bool) -> None:
        address, started = control.address_of(node), clock.now()
        if address is None:
            return
        if node in history.failing:
            address = _SeparateAddress(*astuple(address))
        if cause := await _probe(network, backend, address):
            history.record_failure(node, started, clock.now(), cause, is_cut=is_cut)
        else:
            history.forget(node)

    rotation, retries = Rotation(control.me), Rotation(control.me)
    await control.started()
    while True:
        await clock.sleep_until(clock.now() + (RETRY_SECONDS if history.has_failures else INTERVAL_SECONDS))
        if not history.has_failures and not control.is_relayed:  # A rotation is slow enough.
            await control.idle.wait_for_checks(IDLE_CHECKS)
        links = control.heartbeats.links()
        # If heartbeats are relayed, a node that hears nothing answers no link probe, so it is not live here.
        peers = sorted((links.up if control.is_relayed else control.live_nodes()) - {control.me})
        history.retain(peers)
        if control.is_relayed:
            due = {*rotation.take(peers, PORTS_PER_ROUND), *retries.take(history.failing, PORTS_PER_ROUND)}
            peers = sorted(due)
        async with trio.open_nursery() as nursery:
            for node in peers:
                nursery.start_soon(probe, node, link(control.me, node) in links.cut)


async def _probe(network: Network, backend: NodeBackend, address: Address) -> str:
    """Return the cause that keeps the node from serving, or an empty string."""
    if not await backend.can_connect(address, TIMEOUT_SECONDS):
        return BLOCKED_PORT
    try:
        response = await network.channel(address).call(
            ProbeNode(), (PADDING,), Attempt(backend.clock.now(), seconds=TIMEOUT_SECONDS)
        )
    except Busy, ConnectionLost, DeadlineExceeded:
        return LARGE_PACKETS
    except BlockStoreError:  # Another program has the port, or the node rejects this one.
        return BLOCKED_PORT
    response.payload.release()
    diagnosis = response.message
    return diagnosis.cause if isinstance(diagnosis, Diagnosis) and diagnosis.cause in CAUSES else ""


def answer_probe(
    call: IncomingCall, control: ControlPlane, log_disk: DiskIo, disks: Iterable[DiskIo]
) -> None:
    """Respond to a peer's probe from memory, so that a hung disk cannot delay the response."""
    if authorize_call(call, ("node",)):
        call.payload.release()
        cause = diagnose(list(map(_stall_of, disks)), _stall_of(log_disk), control.leaseless_seconds)
        call.respond(Diagnosis(cause), (PADDING,))


def _stall_of(disk: DiskIo) -> float:
    """Return how long reads or changes have made no progress. A frozen file system still serves reads."""
    return max(stalled_seconds(disk.read_times), stalled_seconds(disk.sync_times, disk.metadata_times))
