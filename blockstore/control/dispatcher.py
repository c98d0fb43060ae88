"""Dispatch of control plane RPCs, which any node can serve.

Reads are served from the local replica. A request for a later revision, or for events that have not happened
yet, is parked until it can be served. A change is built from the local replica, submitted to the leader and
rebuilt after each conflict until the caller's deadline. Because the replica may lag, a request is rejected
(for example, because a name is taken) only after the replica has caught up.

This module dispatches and parks calls. The table at its end registers each request with its roles and its
handler. `handlers/` builds the reports and applies the changes.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Coroutine
from typing import Any, NamedTuple

import msgspec
import trio
from msgspec.structs import replace as replace_message

from blockstore import config
from blockstore.codec import messages
from blockstore.codec.messages import (
    ControlSnapshot,
    Credentials,
    FetchControlSnapshot,
    FetchDurability,
    FetchEvents,
    FetchStatus,
    FetchView,
    ListCredentials,
    ListSchedules,
    ListVolumes,
    Schedules,
    Status,
    Transact,
    View,
    Volumes,
    WireMessage,
)
from blockstore.control.admission import CLIENTS, check_not_removed
from blockstore.control.handlers import (
    access,
    archives,
    audit,
    credential_clock,
    expiry,
    mirrors,
    nodes,
    replacement,
    rotation,
    schedules,
    settings,
    sites,
    status,
    submit,
    volumes,
    webhooks,
)
from blockstore.control.handlers.context import CallContext, ClusterObserver, Response
from blockstore.control.health.assessment import (
    Health,
    why_not_stop_any,
)
from blockstore.control.health.no_leader import VoterProbe
from blockstore.control.leader_query import ONLY_LEADER, LeaderQuery, LeaderRequest, mark_as_local_view
from blockstore.control.leader_query import View as LeaderView
from blockstore.control.liveness import FIRST_HEARING_SECONDS
from blockstore.control.replica import Replica
from blockstore.control.startup_diagnosis import StartupDiagnosis
from blockstore.control.state.archive_names import is_staging_name
from blockstore.control.state.events import EventLog
from blockstore.control.state.views import volume_views
from blockstore.control.transactions import backups, credentials, snapshot_schedules
from blockstore.control.transactions.credentials import JOIN
from blockstore.errors import (
    BlockStoreError,
    Busy,
    NotLeader,
    Unavailable,
)
from blockstore.runtime.handler_errors import fail_call
from blockstore.runtime.interfaces import Clock, IncomingCall, Network, Peer, host_port
from blockstore.runtime.roles import check_role

log = logging.getLogger("blockstore.control")

VIEW_WAIT_SECONDS_MAX = 1.0
"""Longest wait for a requested revision. After that the client gets the current view."""

EVENTS_WAIT_SECONDS_MAX = 30.0

RESPONSE_MARGIN_SECONDS = 0.05
"""Margin before the deadline of a parked call, so that the response arrives in time."""

LEADER_QUERY_MARGIN_SECONDS = 0.15
"""Margin before the deadline when querying the leader, which leaves time for a local response."""

HEALTH_QUERY_SECONDS_MAX = 1.0
"""Longest wait for the leader's health report. Metrics scrapers time out after a few seconds."""

HEALTH_CACHE_SECONDS = 1.0
NEVER = float("-inf")

PROBE_SECONDS = 0.3
"""Longest time that a status request without a leader waits for the voters that send no heartbeats."""

SAFETY_WAIT_SECONDS_MAX = 1.0
"""Longest wait for owners to report redundancy. A takeover usually finishes sooner."""

SAFETY_RECHECK_SECONDS_PER_VOLUME = 20e-6
"""Pause before waiting calls assess redundancy again. An assessment takes about a twentieth of it."""


_Serve = Callable[[], Coroutine[Any, Any, Response | None]]
"""A request handler. It returns None if the response is sent separately."""


class _ParkedCall(msgspec.Struct):
    call: IncomingCall
    until: float
    is_ready: Callable[[], bool]
    respond: Callable[[], WireMessage]


class ControlDispatcher:
    """Serves the control plane requests that arrive at this node."""

    def __init__(
        self,
        replica: Replica,
        network: Network,
        clock: Clock,
        events: EventLog,
        observer: ClusterObserver,
    ) -> None:
        self._replica, self._clock, self._events, self._observer = replica, clock, events, observer
        self._context = CallContext(replica, network, clock, observer)
        self._leader_query = LeaderQuery(replica, network, clock, observer.live_nodes)
        self._startup = StartupDiagnosis(replica, clock, observer)
        self._cached_health = NEVER, Health((), "", 0)
        self._unknown_until = NEVER
        self._parked: list[_ParkedCall] = []
        self._n_in_flight = 0
        self._nursery: trio.Nursery | None = None
        self.rejection = ""
        """Why the other nodes reject this one, whose replica is then frozen. Empty if they do not."""

    async def run(self) -> None:
        """Host the tasks that serve requests and end credentials, until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            try:
                await credential_clock.end_what_is_due(self._context)
            finally:
                self._nursery = None

    def handle(self, call: IncomingCall) -> bool:
        """Accept the call and return True if it is a control plane request. The response may follow later."""
        route = ROUTES.get(type(call.message))
        if route is None:
            return False
        try:
            check_allowed(call.peer, call.message)
            if not self._replica.has_state and type(call.message) not in (Transact, FetchControlSnapshot):
                raise self._startup.build_error(self._nursery)
            if self.rejection and not self._replica.leader and call.peer.kind != "node":
                raise self._build_rejection_error()
            if call.peer.role == JOIN:  # the connection may have outlived the credential
                credentials.check_join_credential(self._replica.views, call.peer, self._clock.wall())
            route.handle(self, call, call.message)
        except BlockStoreError as error:
            call.fail(error)
        return True

    def _build_rejection_error(self) -> Unavailable:
        """Return the error that makes a client try its other addresses."""
        me, nodes = self._replica.me, self._replica.last_known_views.nodes()
        others = ", ".join(host_port(node.host, node.port) for node in nodes if node.node != me)
        return Unavailable(
            f"Node {me} serves no requests, because its peers reject it: {self.rejection}. If it was "
            f"removed, stop it, and use the other nodes, which were last at {others}."
        )

    def wake(self) -> None:
        """Respond to the parked calls that are ready or have timed out."""
        if not self._parked:
            return
        now = self._clock.now()
        waiting: list[_ParkedCall] = []
        for parked in self._parked:
            if parked.is_ready() or now >= parked.until:
                parked.call.respond(parked.respond())
            else:
                waiting.append(parked)
        self._parked = waiting

    # --- served from the local replica

    def _list_volumes(self, call: IncomingCall, message: ListVolumes) -> None:
        views = volume_views(self._replica.views, message.kind)
        call.respond(
            Volumes(tuple(view for view in views if not is_staging_name(view.name)), is_complete=True)
        )

    def _list_credentials(self, call: IncomingCall, message: ListCredentials) -> None:
        call.respond(Credentials(credentials.credential_views(self._replica.views, self._clock.wall())))

    def _list_schedules(self, call: IncomingCall, message: ListSchedules) -> None:
        views = self._replica.views
        call.respond(
            Schedules(snapshot_schedules.schedule_views(views), backups.backup_schedule_views(views))
        )

    def _fetch_view(self, call: IncomingCall, message: FetchView) -> None:
        """Respond with the cluster view, waiting a limited time for the requested revision."""

        def is_ready() -> bool:
            return self._replica.revision >= message.at_least

        def answer() -> View:
            view = self._context.view("" if call.peer.role == JOIN else message.volume, call.peer.role)
            if view.volume is not None:
                self._observer.on_lookup(view.volume.volume, view.volume.owner)
            return view

        if is_ready():
            call.respond(answer())
        else:
            self._park(call, VIEW_WAIT_SECONDS_MAX, is_ready, answer)

    def _fetch_events(self, call: IncomingCall, message: FetchEvents) -> None:
        """Respond with the events after a given one, long-polling if there are none yet."""

        def is_ready() -> bool:
            return self._events.has_after(message.after)

        if is_ready() or not message.wait > 0:  # a NaN also means no wait
            call.respond(self._events.after(message.after))
        else:
            wait = min(message.wait, EVENTS_WAIT_SECONDS_MAX)
            self._park(call, wait, is_ready, lambda: self._events.after(message.after))

    def _build_view(self, request: LeaderRequest, probe: VoterProbe) -> LeaderView:
        """Return the requested report as this node observes the cluster."""
        if isinstance(request, FetchDurability):
            return status.build_durability(self._context)
        return self._brief_status() if request.is_brief else status.build_status(self._context, probe)

    def _respond_with_leader_view(self, call: IncomingCall, request: LeaderRequest) -> None:
        """Respond with the leader's view, or with this node's view if no leader is reachable."""

        def as_seen_here() -> LeaderView:
            view, me = self._build_view(request, probed), self._replica.me
            if self._replica.raft.is_leader or not isinstance(view, Status):
                return replace_message(view, seen_by=me)
            return mark_as_local_view(view, me)

        probed = VoterProbe()
        deadline = call.deadline - LEADER_QUERY_MARGIN_SECONDS

        async def probe() -> None:
            nonlocal probed
            until = min(deadline, self._clock.now() + PROBE_SECONDS)
            probed = await self._observer.probe_silent_voters(until)

        async def ask() -> Response | None:
            async with trio.open_nursery() as nursery:  # The wait for a leader may use all of the time.
                if isinstance(request, FetchStatus) and not request.hops and not self._replica.leader:
                    nursery.start_soon(probe)
                view = await self._leader_query.fetch(request, deadline)
                if view is not None:
                    nursery.cancel_scope.cancel()
            if view is not None:
                return view, ()
            if request.hops and not self._replica.raft.is_leader:
                raise NotLeader(self._replica.leader)
            self._respond_when_known(call, as_seen_here)
            return None

        if self._replica.raft.is_leader:
            self._respond_when_known(call, as_seen_here)
        elif request.hops >= ONLY_LEADER:
            call.fail(NotLeader(self._replica.leader))
        else:
            self._start(call, ask)

    def _respond_when_known(self, call: IncomingCall, answer: Callable[[], WireMessage]) -> None:
        """Respond once liveness and redundancy are known, or after a short wait.

        Redundancy is briefly unknown after a volume is created or changes owner. A node that has just started
        must not report peers as down before it has had time to hear them.
        """

        def has_heard() -> bool:
            live, may_live = self._observer.live_nodes(), self._observer.may_live
            if self._observer.is_in_doubt():
                return False
            return not any(
                may_live(record.node) for record in self._replica.views.nodes() if record.node not in live
            )

        def is_ready() -> bool:
            return has_heard() and self._is_safety_known()

        # Parked calls are checked with each heartbeat, which may come too late after a wait for the leader.
        if is_ready() or self._clock.now() >= call.deadline - LEADER_QUERY_MARGIN_SECONDS:
            call.respond(answer())
        else:
            wait = SAFETY_WAIT_SECONDS_MAX if has_heard() else FIRST_HEARING_SECONDS
            self._park(call, wait, is_ready, answer)

    def _is_safety_known(self) -> bool:
        """Return True if every volume's redundancy is known. Each commit asks, so False is cached briefly."""
        views, now = self._replica.views, self._clock.now()
        if now < self._unknown_until:
            return False
        if not self._observer.observed().safety(views).unknown:
            return True
        self._unknown_until = now + SAFETY_RECHECK_SECONDS_PER_VOLUME * len(views.volumes())
        return False

    def _park(
        self, call: IncomingCall, wait: float, is_ready: Callable[[], bool], answer: Callable[[], WireMessage]
    ) -> None:
        """Queue a long-poll call until `is_ready` returns True or the wait ends."""
        if len(self._parked) >= config.CONTROL_CALLS_MAX:
            raise Busy("too many requests are waiting for control plane updates on this node")
        until = min(self._clock.now() + wait, call.deadline - RESPONSE_MARGIN_SECONDS)
        self._parked.append(_ParkedCall(call, until, is_ready, answer))

    def _fetch_snapshot(self, call: IncomingCall, message: FetchControlSnapshot) -> None:
        """Respond with the current Raft snapshot, or raise Unavailable if it is too old."""
        if call.peer.name.isdecimal():  # Without TLS, a connection outlives the removal of its node.
            check_not_removed(self._replica.last_known_views, call.peer.name)
        index, term, data = self._replica.raft.current_snapshot()
        if index < message.at_least:
            raise Unavailable(
                "The copy of the control plane state on this node is out of date: it ends at log entry "
                f"{index}, but entry {message.at_least} is required."
            )
        call.respond(ControlSnapshot(index, term), (data,))

    async def fetch_health(self) -> Status:
        """Return the leader's status without nodes and volumes, so that all nodes export the same health."""
        if not self._replica.raft.is_leader and self._replica.has_state:
            request = FetchStatus(is_brief=True)
            view = await self._leader_query.fetch(request, self._clock.now() + HEALTH_QUERY_SECONDS_MAX)
            if isinstance(view, Status):
                return view
        return self._brief_status()

    async def fetch_why_not_stop(self, *, any_node: bool = False) -> str:
        """Return why this node must not be stopped, or "". Only the leader has the information to decide."""
        view = await self._leader_query.fetch(FetchStatus(), self._clock.now() + HEALTH_QUERY_SECONDS_MAX)
        if not isinstance(view, Status) and not self._replica.raft.is_leader:
            return "the control plane leader is not responding"
        members = (view if isinstance(view, Status) else status.build_status(self._context)).nodes
        for member in members:
            if member.node == self._replica.me:
                if any_node:
                    return why_not_stop_any(members)
                return "" if member.may_stop else member.why_not_stop or "the cluster depends on this node"
        return "this node is not a member of the cluster"

    def _brief_status(self) -> Status:
        """Return this node's brief status, cached so that concurrent scrapes share one assessment."""
        replica, now = self._replica, self._clock.now()
        if now - self._cached_health[0] >= HEALTH_CACHE_SECONDS:
            self._cached_health = now, self._context.health()
        health = self._cached_health[1]
        return Status(
            replica.views.cluster().name, replica.views.revision, replica.leader, replica.raft.term, (), (),
            health.facts, health.sentence, health.severity, seen_by=replica.me,
            machine_margins=health.machine_margins,
            rebalancing=health.rebalancing, classes=health.classes, space=health.space,
        )  # fmt: skip

    # --- changes

    def _start(self, call: IncomingCall, serve: _Serve) -> None:
        """Serve a call in a background task, or raise Busy if too many are in progress."""
        if self._nursery is None:
            raise Unavailable("The control plane is not running on this node.")
        if self._n_in_flight >= config.CONTROL_CALLS_MAX:
            raise Busy("too many control plane changes are in progress on this node")
        self._n_in_flight += 1
        self._nursery.start_soon(self._serve, call, serve)

    async def _serve(self, call: IncomingCall, serve: _Serve) -> None:
        """Run a call's handler and send its response or error to the caller."""
        try:
            response = await serve()
        except Exception as error:
            fail_call(call, error)
        else:
            if response is not None:
                call.respond(*response)
        finally:
            self._n_in_flight -= 1


# --- the table of requests


class ControlRoute(NamedTuple):
    """A type of request, the roles that may send it, and its handler."""

    message: type
    roles: frozenset[str]
    handle: Callable[[ControlDispatcher, IncomingCall, Any], None]


def _inline[M](
    message: type[M], roles: frozenset[str], handler: Callable[[ControlDispatcher, IncomingCall, M], None]
) -> ControlRoute:
    """Route a request to a method that runs on arrival and arranges the response itself."""
    return ControlRoute(message, roles, handler)


def _in_task[M](
    message: type[M],
    roles: frozenset[str],
    handler: Callable[[CallContext, IncomingCall, M], Coroutine[Any, Any, Response]],
) -> ControlRoute:
    """Route a request to a function that runs in a background task and returns the response."""

    def start(dispatcher: ControlDispatcher, call: IncomingCall, request: M) -> None:
        dispatcher._start(call, lambda: handler(dispatcher._context, call, request))

    return ControlRoute(message, roles, start)


CLIENTS_AND_NODES = frozenset({"read", "edit", "write", "admin", "node", "mirror"})
EDITORS = frozenset({"edit", "write", "admin"})
WRITERS = frozenset({"write", "admin"})
ADMINS = frozenset({"admin"})
NODES = frozenset({"node"})
JOINERS = frozenset({"join"})

_TABLE = (
    _inline(messages.FetchView, CLIENTS_AND_NODES | JOINERS, ControlDispatcher._fetch_view),
    _inline(messages.ListVolumes, CLIENTS_AND_NODES, ControlDispatcher._list_volumes),
    _inline(messages.ListSchedules, CLIENTS_AND_NODES, ControlDispatcher._list_schedules),
    _inline(messages.FetchStatus, CLIENTS_AND_NODES, ControlDispatcher._respond_with_leader_view),
    _inline(messages.FetchDurability, CLIENTS_AND_NODES, ControlDispatcher._respond_with_leader_view),
    _inline(messages.FetchEvents, CLIENTS_AND_NODES, ControlDispatcher._fetch_events),
    _in_task(messages.FetchAccessKey, CLIENTS, access.fetch_access_key),
    _in_task(messages.FetchAdmission, CLIENTS, access.fetch_admission),
    _in_task(messages.PreviewPolicy, CLIENTS, volumes.preview_policy),
    _in_task(messages.CreateVolume, EDITORS, volumes.create_volume),
    _in_task(messages.DeleteVolume, WRITERS, volumes.delete_volume),
    _in_task(messages.ListArchives, CLIENTS_AND_NODES, archives.list_archives),
    _in_task(messages.RecordArchiveCheck, WRITERS, archives.record_check),
    _in_task(messages.SetArchiveAccess, ADMINS, archives.set_access),
    _in_task(messages.ChangeArchive, WRITERS, archives.change),
    _in_task(messages.FlattenVolume, EDITORS, volumes.flatten_volume),
    _in_task(messages.ChangePolicy, WRITERS, volumes.change_policy),
    _in_task(messages.SetSchedule, WRITERS, schedules.set_schedule),
    _in_task(messages.JoinNode, ADMINS | JOINERS, nodes.join_node),
    # `replacement.check_request` limits a join credential to its nodes.
    _in_task(messages.ReplaceNodes, ADMINS | JOINERS, replacement.replace_nodes),
    _in_task(messages.ChangeNode, ADMINS, nodes.change_node),
    _in_task(messages.ChangeZone, ADMINS, nodes.change_zone),
    _in_task(messages.ChangeMachine, ADMINS, nodes.change_machine),
    _in_task(messages.ChangeDiskClass, ADMINS, nodes.change_disk_class),
    _in_task(messages.CreateCredential, ADMINS, access.create_credential),
    _in_task(messages.CreateScopedCredential, ADMINS, access.create_credential),
    _in_task(messages.CreateCredentialWithTerms, ADMINS, access.create_credential),
    _in_task(messages.SetGateway, ADMINS, access.set_gateway),
    _in_task(messages.SetScope, ADMINS, access.set_scope),
    _in_task(messages.ReviewScope, ADMINS, access.review_scope),
    _in_task(messages.ListFetchedKeys, ADMINS, access.list_fetched_keys),
    _in_task(messages.SetLimit, ADMINS, volumes.set_limit),
    _in_task(messages.CreateAccessKey, ADMINS, access.create_access_key),
    _in_task(messages.CreateExtendedKey, ADMINS, access.create_access_key),
    _in_task(messages.RevokeCredential, ADMINS, access.revoke_credential),
    _inline(messages.ListCredentials, ADMINS, ControlDispatcher._list_credentials),
    _in_task(messages.RotateCredential, ADMINS, rotation.rotate_credential),
    _in_task(messages.RegisterNodeKey, ADMINS, rotation.register_node_key),
    _in_task(messages.ConfirmNodeKey, ADMINS, rotation.confirm_node_key),
    _in_task(messages.FetchAuditTrail, CLIENTS, audit.fetch_trail),
    _in_task(messages.FetchDeleteLogging, CLIENTS, audit.fetch_delete_logging),
    _in_task(messages.SetDeleteLogging, ADMINS, audit.set_delete_logging),
    _in_task(messages.PlanErasure, ADMINS, volumes.fetch_erasure_plan),
    _in_task(messages.RecordErasure, ADMINS, volumes.record_erasure),
    _in_task(messages.FetchBucketSettings, CLIENTS_AND_NODES, settings.fetch_settings),
    # `bucket_settings.check_may_change` requires more for some settings.
    _in_task(messages.SetBucketSetting, EDITORS, settings.set_setting),
    _in_task(messages.FetchExpiry, CLIENTS_AND_NODES, expiry.fetch_states),
    _in_task(messages.ChangeExpiry, WRITERS | NODES, expiry.change_record),
    _in_task(messages.RecordExpiryRun, WRITERS | NODES, expiry.record_run),
    _in_task(messages.FetchMirrors, CLIENTS_AND_NODES, mirrors.serve),
    _in_task(messages.FetchPeerAccess, ADMINS | NODES, mirrors.serve),
    _in_task(messages.ChangePeer, ADMINS, mirrors.serve),
    _in_task(messages.ChangeMirror, ADMINS, mirrors.serve),
    _in_task(messages.RecordMirrorReport, ADMINS | NODES, mirrors.serve),
    _in_task(messages.FetchSite, CLIENTS_AND_NODES, sites.fetch),
    _in_task(messages.SetSiteRule, ADMINS, sites.change),
    _in_task(messages.ChangeSite, ADMINS | NODES, sites.change),
    _in_task(messages.FetchMirrorSettings, CLIENTS_AND_NODES, sites.fetch),
    _in_task(messages.ChangeMirrorSettings, ADMINS | NODES, sites.change),
    _in_task(messages.ListKeyScopes, ADMINS | {"mirror"}, sites.fetch),
    _in_task(messages.FetchWebhooks, WRITERS, webhooks.fetch),
    _in_task(messages.SetWebhook, ADMINS, webhooks.change),
    _in_task(messages.ReportDelivery, ADMINS | NODES, webhooks.record_delivery),
    _in_task(messages.MuteFact, ADMINS, status.mute),
    _in_task(messages.UnmuteFact, ADMINS, status.unmute),
    _in_task(messages.SetBackupSchedule, ADMINS, schedules.set_backup_schedule),
    _in_task(messages.NoteBackup, WRITERS | NODES, schedules.note_backup),
    _in_task(messages.NoteBackupLocks, WRITERS | NODES, schedules.note_backup_locks),
    _in_task(messages.NoteBackupRun, WRITERS, schedules.note_backup_run),
    _in_task(messages.Transact, NODES, submit.transact),
    _inline(messages.FetchControlSnapshot, NODES, ControlDispatcher._fetch_snapshot),
)
ROUTES = {route.message: route for route in _TABLE}
"""The route of each control plane request, by its exact type. A subclass needs its own row."""


def check_allowed(peer: Peer, message: object) -> None:
    """Check that the peer's role permits this type of request."""
    check_role(peer, type(message).__name__, ROUTES[type(message)].roles)
