"""The startup check for a restored node directory: queries peers and responds to their queries.

`generation.py` makes the decision. Until then the node sends no Raft messages (`RaftNode.is_mute`), responds
to no takeover and does not announce itself. The steps of a start are safe against power failure:

1. Compare generations, and the releases of the peers. Nothing has changed yet.
2. If the node was restored, mark the disks and then the log as possibly incomplete. The generation is
   unchanged, so the next start reaches the same conclusion.
3. Make the next generation durable, first on the disks and then in `control/`. A part that is ahead of what
   peers remember is harmless.
4. Start sending messages and announce the generation to the control plane.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace
from typing import Protocol

import trio

from blockstore import config
from blockstore.backoff import Backoff
from blockstore.codec.feature_level import LEVEL_MIN, RELEASE_MIN
from blockstore.codec.messages import (
    NO_SNAPSHOT,
    ControlSnapshot,
    FetchControlSnapshot,
    FetchVitals,
    PeerHistory,
)
from blockstore.codec.wire.general_messages import check_response
from blockstore.control.dispatcher import check_allowed
from blockstore.control.generation import (
    RestoredCopy,
    StartupState,
    detect_restore,
    find_disks_added_since,
    only_voter_error,
)
from blockstore.control.health.no_leader import VoterProbe
from blockstore.control.liveness import LiveSet
from blockstore.control.replica import Replica
from blockstore.errors import BlockStoreError, InvalidRequest, RunsElsewhere, WrongNode
from blockstore.formatting import format_nodes
from blockstore.ids import DiskId, NodeId
from blockstore.runtime.interfaces import Address, Clock, IncomingCall, Network, host_port

log = logging.getLogger("blockstore.control")

POLL_SECONDS_MAX = 0.1
"""Longest interval between two evaluations of the responses."""
PEERS_EVALUATED_SINGLY_MAX = 12
"""With more peers, an evaluation after every response would take quadratic time."""
RETRY_SECONDS_MIN, RETRY_SECONDS_MAX = 0.1, 2.0
"""Bounds of the backoff between queries to one peer. A new leader triggers an immediate query to all."""

ALL_GENERATIONS = sys.maxsize


class GenerationStorage(Protocol):
    """The parts of this node that store a generation: `control/` and the data disks."""

    @property
    def generation(self) -> int:
        """The generation of `control/`, or 0 if it is unknown."""
        ...

    @property
    def disk_generation(self) -> int:
        """The highest generation of any disk."""
        ...

    @property
    def is_copy(self) -> bool:
        """True if an administrator marked this node as restored from an older copy."""
        ...

    @property
    def has_moved(self) -> bool:
        """True if an administrator assigned a new address to this node."""
        ...

    @property
    def disks(self) -> Collection[DiskId] | None:
        """The node's disks, or None if it was started without them."""
        ...

    @property
    def restored_disks(self) -> Collection[DiskId] | None:
        """The restored disks that are not repaired yet, or None if the node was started without disks."""
        ...

    async def mark_disks_stale(self, below: int) -> None:
        """Durably mark the disks with a generation under `below` as possibly incomplete."""
        ...

    async def advance(self, at_least: int) -> int:
        """Durably advance all parts to one generation above any that they had, and return it."""
        ...


class GenerationTracker:
    """Runs the restore check at startup and advances the generation of this node."""

    def __init__(
        self, replica: Replica, network: Network, clock: Clock, live: LiveSet, parts: GenerationStorage | None
    ) -> None:
        """Create the check. `parts` is None if no peer can have newer state or the node must not write."""
        self._replica, self._network, self._clock, self._live = replica, network, clock, live
        self._parts = parts
        self._responses: dict[NodeId, PeerHistory] = {}
        self._endpoint: tuple[str, int] | None = None
        self._heard = trio.Event()
        self._leader_changed = trio.Event()
        self.may_report_chunk_ends = parts is None
        """True once this node may report where chunks end."""
        self.generation = 0
        """The durable generation, which may be announced."""
        self.restore_reason = ""
        """The evidence that this node was restored, or "" if it was not."""
        self.releases_checked = trio.Event()
        """Set once no member that was running at the start has turned out to be too old."""
        self.is_replaced = trio.Event()
        self.replaced_at = ""
        """The address of the daemon that replaced this one."""
        replica.raft.is_mute = parts is not None

    async def begin(self, endpoint: tuple[str, int]) -> None:
        """Wait until this node, whose advertised address is `endpoint`, may participate in the cluster.

        Raises:
            RunsElsewhere: Another daemon runs as this node.
            InvalidRequest: The node is marked as restored, but no peer can have newer state. Or a running
                member has a release before `RELEASE_MIN`.
        """
        parts, raft = self._parts, self._replica.raft
        self._endpoint = endpoint
        if parts is not None:
            await self._check_releases()
        self.releases_checked.set()
        if parts is None:
            return
        if raft.is_alone and parts.is_copy:
            await self.advance()  # clears the mark, so that only one start is refused
            raise only_voter_error(self._replica.me)
        if not raft.is_alone:
            verdict = await self._query_peers(endpoint)
            await self._check_releases()  # The peers that were awaited may have started meanwhile.
            remembered = max((response.age for response in self._responses.values()), default=0)
            all_stale = isinstance(verdict, RestoredCopy) and verdict.is_all_stale
            await parts.mark_disks_stale(ALL_GENERATIONS if all_stale else max(parts.generation, remembered))
            if isinstance(verdict, RestoredCopy):
                self.restore_reason = verdict.reason
                self._log_restore(verdict.reason)
                await raft.enter_doubt()
                if verdict.original is not None:
                    await self._supersede(verdict.original, endpoint)
        await self.advance()
        raft.is_mute, self.may_report_chunk_ends = False, True

    @property
    def restored_disks(self) -> Collection[DiskId] | None:
        """The disks that were restored from an older copy, or None if that is not tracked."""
        return None if self._parts is None else self._parts.restored_disks

    async def advance(self) -> None:
        """Advance the generation. This happens at each start and once an hour."""
        if self._parts is not None:
            remembered = [response.age for response in self._responses.values()]
            record = self._replica.last_known_views.node(self._replica.me)
            remembered.append(0 if record is None else record.age)
            self.generation = await self._parts.advance(max(remembered) + 1)

    def _log_restore(self, why: str) -> None:
        """Log that this node was restored from a copy, with advice for the operator."""
        voters = ", ".join(map(str, sorted(self._replica.raft.voters)))
        log.error(
            "node_restored_from_copy node=%d why=%r next_step=%r", self._replica.me, why,
            "If the other nodes are running, no action is needed: this node fetches the missing state from "
f"them. Nodes {voters} elect the control plane leader. If a majority of them were restored from "
"copies, the election cannot succeed. In that case, stop all nodes and run `blockstore cluster "
"recover`.",
        )  # fmt: skip

    # --- querying peers

    async def _query_peers(self, endpoint: tuple[str, int]) -> RestoredCopy | bool:
        """Poll the peers for a verdict: a RestoredCopy if this node was restored, otherwise True."""
        replica, parts, raft = self._replica, self._parts, self._replica.raft
        assert parts is not None
        age, index = parts.generation, raft.last_index
        if raft.is_doubtful:  # a lost or damaged log is not evidence of a restore
            age, index = age or parts.disk_generation, ALL_GENERATIONS
        own = StartupState(replica.me, age, endpoint, parts.has_moved, raft.term, index)
        began, queried, leader = self._clock.now(), set[NodeId](), replica.leader
        async with trio.open_nursery() as nursery:
            while True:
                for record in replica.last_known_views.nodes():
                    if record.node not in queried and record.node != replica.me:
                        queried.add(record.node)
                        nursery.start_soon(self._poll_peer, record.node)
                seconds = self._clock.now() - began
                verdict = detect_restore(
                    own, self._responses, raft.voters, len(queried - self._responses.keys()), seconds
                )
                if verdict:
                    nursery.cancel_scope.cancel()
                    if verdict is True and parts.is_copy:
                        verdict = RestoredCopy("an administrator marked it as restored")
                    if isinstance(verdict, RestoredCopy):
                        self._check_disks(own)
                    return verdict
                with trio.move_on_after(POLL_SECONDS_MAX):
                    if len(queried) > PEERS_EVALUATED_SINGLY_MAX:
                        await trio.sleep_forever()
                    await self._heard.wait()
                self._heard = trio.Event()
                if replica.leader != leader:
                    leader = replica.leader
                    self._leader_changed.set()
                    self._leader_changed = trio.Event()

    async def _check_releases(self) -> None:
        """Raise InvalidRequest if a member that responds is below `LEVEL_MIN`."""
        outdated: list[NodeId] = []

        async def check(node: NodeId, address: Address) -> None:
            request, deadline = FetchVitals(), self._clock.now() + config.ATTEMPT_SECONDS
            with suppress(BlockStoreError):  # If it starts later, `outdated_peers.py` excludes it.
                response = await self._network.channel(address).call(request, (), deadline)
                response.payload.release()
                if check_response(request, response.message).level < LEVEL_MIN:
                    outdated.append(node)

        async with trio.open_nursery() as nursery:
            for record in self._replica.last_known_views.nodes():
                address = self._replica.address_of(record.node)
                if record.level < LEVEL_MIN and record.node != self._replica.me and address is not None:
                    nursery.start_soon(check, record.node, address)
        if outdated:
            raise InvalidRequest(
                f"Node {self._replica.me} did not start, because a release before {RELEASE_MIN} is running "
                f"on {format_nodes(sorted(outdated))}. Its data is unchanged."
            ).with_remedy(
                "Stop every node, client, mount and gateway that runs such a release, and upgrade it. Then "
                "start all nodes."
            )

    def _check_disks(self, own: StartupState) -> None:
        """Raise InvalidRequest if the copy was taken before one of the node's disks was added."""
        disks = None if self._parts is None else self._parts.disks
        since = [] if disks is None else find_disks_added_since(own, disks, self._responses.values())
        if since:
            error = InvalidRequest(
                f"Node {own.node} was restored from a copy that was taken before disk "
                f"{', '.join(map(str, since))} was added."
            )
            error.next_step = (
                f"Remove the node with `blockstore node remove {own.node}`. Then run `blockstore cluster "
                "join` on its machine with an empty directory."
            )
            raise error

    async def _poll_peer(self, node: NodeId) -> None:
        """Query a peer repeatedly, because an election or a node falling silent changes its response."""
        backoff = Backoff(RETRY_SECONDS_MIN, RETRY_SECONDS_MAX)
        while True:
            address = self._replica.address_of(node)
            response = None if address is None else await self._fetch_history(address)
            if response is not None:
                self._responses[node] = response
                self._heard.set()
            with trio.move_on_after(backoff.next()):
                await self._leader_changed.wait()

    async def _fetch_history(self, address: Address, here: str = "") -> PeerHistory | None:
        """Return what the peer at `address` remembers about this node, or None if it does not respond."""
        try:
            return await self._fetch_verified_history(address, here)
        except WrongNode:
            return None

    async def _fetch_verified_history(self, address: Address, here: str = "") -> PeerHistory | None:
        """Do the same as `_fetch_history`, but raise WrongNode if something else responds at the address."""
        request = FetchControlSnapshot(NO_SNAPSHOT, self._replica.me, here)
        try:
            response = await self._network.channel(address).call(
                request, (), self._clock.now() + config.ATTEMPT_SECONDS
            )
            response.payload.release()
            return check_response(request, response.message).peer_history or PeerHistory()
        except WrongNode:
            raise
        except BlockStoreError:
            return None

    async def probe_voters(self, voters: Collection[NodeId], deadline: float) -> VoterProbe:
        """Return what responds at the voters' recorded addresses before the deadline.

        A node sends no heartbeats until a leader has committed its start, so only a query shows that it runs.
        """
        is_doubtful: dict[NodeId, bool] = {}
        displaced: dict[NodeId, str] = {}

        async def probe(node: NodeId) -> None:
            address = self._replica.address_of(node)
            if address is None:
                return
            try:  # A Unix socket would reach a node on this machine even if its address is wrong.
                response = await self._fetch_verified_history(replace(address, unix=""))
            except WrongNode as error:
                displaced[node] = str(error.fields[0])
                return
            if response is not None:
                is_doubtful[node] = response.is_doubtful

        with trio.move_on_after(max(0.0, deadline - self._clock.now())):
            async with trio.open_nursery() as nursery:
                for node in sorted(voters):
                    nursery.start_soon(probe, node)
        record = self._replica.last_known_views.node(self._replica.me)
        has_moved = record is not None and self._endpoint not in (None, (record.host, record.port))
        return VoterProbe(is_doubtful, displaced, self._replica.me if has_moved else None)

    # --- two daemons that run as the same node

    async def _supersede(self, original: tuple[str, int], endpoint: tuple[str, int]) -> None:
        """Notify the daemon that previously ran as this node that it has been replaced.

        If the message is lost, that daemon finds out from the control plane state or from `check_latest`.
        """
        replica = self._replica
        record = replica.last_known_views.node(replica.me)
        fingerprint = "" if record is None else record.fingerprint
        address = Address(
            *original, cluster=replica.last_known_views.cluster_id(), node=replica.me, fingerprint=fingerprint
        )
        log.warning("node_superseded_original node=%d from=%s", replica.me, host_port(*original))
        await self._fetch_history(address, host_port(*endpoint))

    async def check_latest(self, incarnation: int) -> None:
        """Raise RunsElsewhere if a peer knows a later incarnation of this node.

        A node calls this when it hears no leader, because its peers may be talking to the newer daemon.
        """
        replica = self._replica
        for record in replica.last_known_views.nodes():
            address = None if record.node == replica.me else replica.address_of(record.node)
            response = None if address is None else await self._fetch_history(address)
            if response is not None and response.incarnation > incarnation:
                raise RunsElsewhere(replica.me, host_port(*response.endpoint))

    # --- responding to peers

    def handle(self, call: IncomingCall) -> bool:
        """Respond to the call and return True if it asks what this node remembers about a peer."""
        message = call.message
        if not isinstance(message, FetchControlSnapshot) or not message.about:
            return False
        try:
            check_allowed(call.peer, message)
        except BlockStoreError as error:
            call.fail(error)
        else:
            call.respond(ControlSnapshot(0, 0, self._remembered(message.about)))
            if message.successor_address and call.peer.name == str(self._replica.me) == str(message.about):
                self.replaced_at = message.successor_address
                self.is_replaced.set()
        return True

    def _remembered(self, node: NodeId) -> PeerHistory:
        """Return what this node knows about a peer, for the peer's restore check."""
        replica, raft, now = self._replica, self._replica.raft, self._clock.now()
        record = replica.last_known_views.node(node)
        leads = raft.is_leader and now < raft.lease_until
        return PeerHistory(
            0 if record is None else record.age,
            0 if record is None else record.incarnation,
            "" if record is None else record.host,
            0 if record is None else record.port,
            record is not None and self._live.is_live(node, now),
            raft.term,
            leads,
            raft.match_index(node) if leads else 0,
            raft.is_doubtful,
            tuple(disk.disk for disk in replica.last_known_views.disks_of(node)),
        )
