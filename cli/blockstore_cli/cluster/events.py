"""`blockstore cluster events`: the nodes' recent events, merged with the audit trail."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Protocol

import click

import blockstore
from blockstore.api.store_methods.audit import AUDIT_CODES
from blockstore.errors import InvalidRequest
from blockstore.formatting import escape_name
from blockstore_cli.output import print_notice, print_result
from blockstore_cli.settings import StoreCommand, example, settings
from blockstore_cli.timestamps import format_timestamp, parse_times

FOLLOW_SECONDS = 2.0
"""The longest wait for a node's next event, and so the interval at which the audit trail is checked."""
RECENT_AUDIT_EVENTS = 200
SAME_ACTION_SECONDS = 60.0
"""A node's event is hidden if the audit trail has one with the same code within this time."""


class _Event(Protocol):
    """The fields that a node's events share with those of the audit trail."""

    @property
    def number(self) -> int: ...
    @property
    def when(self) -> float: ...
    @property
    def node(self) -> int: ...
    @property
    def code(self) -> str: ...
    @property
    def text(self) -> str: ...


@click.command(
    "events",
    cls=StoreCommand,
    epilog=example(
        "blockstore cluster events --follow",
        "blockstore cluster events --volume photos --kind snapshot-deleted",
    ),
)
@click.option("--follow", is_flag=True, help="Keep running and print new events as they occur.")
@click.option("--audit", is_flag=True, help="Show the whole audit trail and no other events.")
@click.option(
    "--credential", metavar="NAME", default="", help="Show the audit events of this credential or access key."
)
@click.option("--volume", metavar="NAME", default="", help="Show the audit events of this volume.")
@click.option("--kind", metavar="CODE", default="", help="Show only the events with this code.")
@click.option(
    "--since", metavar="TIME", help="Show only the events since this time, such as '2h ago' or '2026-11-23'."
)
def events(follow: bool, audit: bool, credential: str, volume: str, kind: str, since: str | None) -> None:
    """Show recent cluster events and the audit trail.

    For example, an event is recorded when a node goes offline or returns, and when another node takes over a
    volume. The audit trail records who deleted a snapshot or volume, restored data, or changed a policy,
    schedule or credential. Without options, only its latest 200 events are shown.
    """
    is_audit_only = audit or bool(credential or volume)
    is_filtered = is_audit_only or bool(kind) or since is not None
    earliest = -math.inf if since is None else _to_earliest_time(since)
    with settings().open() as store:

        def fetch_trail(after: int) -> blockstore.AuditTrail:
            try:
                return store.audit_trail(credential=credential, volume=volume, kind=kind, after=after)
            except InvalidRequest:  # The trail has no such kind, or the cluster is not upgraded yet.
                if is_audit_only:
                    raise
                return blockstore.AuditTrail((), after)

        page = None if is_audit_only else store.events()
        routine = [] if is_audit_only else store.past_events()
        trail = fetch_trail(0)
        audited = trail.events if is_filtered else trail.events[-RECENT_AUDIT_EVENTS:]
        if is_filtered:
            _report_gaps(trail, earliest)
        if kind and kind not in AUDIT_CODES and not any(event.code == kind for event in routine):
            codes = ", ".join(AUDIT_CODES)
            notice = f"No recent event has the code {kind!r}. The audit trail has the codes {codes}."
        else:
            notice = "No events match these options." if is_filtered else ""
        recent = list(audited)
        while True:
            shown = [event for event in routine if kind in ("", event.code) and not _is_in(event, recent)]
            merged: list[_Event] = [*shown, *audited]
            merged = [event for event in merged if event.when >= earliest]
            for event in sorted(merged, key=lambda event: event.when) if shown else merged:
                _print_event(event)
            if notice and not merged:
                print_notice(notice)
            notice = ""
            if not follow:
                return
            page = store.events(after=0 if page is None else page.next, wait=FOLLOW_SECONDS)
            routine = [] if is_audit_only else [*page.events]
            trail = fetch_trail(trail.next)
            audited = trail.events
            recent = [*recent[-RECENT_AUDIT_EVENTS:], *audited]


def _to_earliest_time(text: str) -> float:
    """Return the start of the first second that the value of `--since` can mean."""
    times = parse_times(text)
    if not times:
        raise InvalidRequest(f"--since needs a time such as '2026-11-23 18:30' or '2h ago', not {text!r}.")
    try:
        return math.floor(times[0].replace(microsecond=0).timestamp())
    except OverflowError, ValueError:
        raise InvalidRequest(f"The time {text!r} for --since is out of range.") from None


def _is_in(event: _Event, audited: Sequence[blockstore.AuditEvent]) -> bool:
    """Return True if the audit trail has the action that a node also reported for older clients."""
    return event.code in AUDIT_CODES and any(
        (other.code, other.node) == (event.code, event.node)
        and abs(other.when - event.when) < SAME_ACTION_SECONDS
        for other in audited
    )


def _report_gaps(trail: blockstore.AuditTrail, earliest: float) -> None:
    """Tell the user which kinds of events no longer reach back to the time `earliest`."""
    for since in sorted({since for _, since in trail.dropped_before if since >= earliest}):
        codes = ", ".join(code for code, when in trail.dropped_before if when == since)
        print_notice(f"Events before {format_timestamp(since)} may have been dropped for: {codes}.")


def _print_event(event: _Event) -> None:
    report: dict[str, object] = {
        "number": event.number, "when": event.when, "node": event.node,
        "code": event.code, "text": event.text,
    }  # fmt: skip
    if isinstance(event, blockstore.AuditEvent):
        report |= {
            "audit": True, "credential": event.credential or None, "access_key": event.access_key or None,
            "volume": event.volume or None, "subject": event.subject or None,
        }  # fmt: skip
    print_result(
        report, f"{format_timestamp(event.when)}  node {event.node}  {event.code}  {escape_name(event.text)}"
    )
