"""The `Store` methods that read the audit trail and configure the logging of deletions."""

from __future__ import annotations

from blockstore.api.store_methods.base import StoreBase
from blockstore.arguments.boundary import check_methods
from blockstore.client.cluster import require_volume
from blockstore.client.timeouts import TimeLimit, seconds
from blockstore.codec.messages import (
    AuditEvent,
    AuditTrail,
    FetchAuditTrail,
    FetchDeleteLogging,
    FetchView,
    SetDeleteLogging,
)
from blockstore.codec.wire.general_messages import check_response
from blockstore.config import ATTEMPT_SECONDS, OPERATION_SECONDS
from blockstore.control.state.audit_kinds import KINDS
from blockstore.errors import Unavailable

AUDIT_CODES = tuple(KINDS)
"""The codes of the events in the audit trail."""


@check_methods
class AuditMethods(StoreBase):
    """Shows who deleted, restored or reconfigured something."""

    async def audit_trail(
        self,
        *,
        credential: str = "",
        volume: str = "",
        kind: str = "",
        after: int = 0,
        timeout: TimeLimit = OPERATION_SECONDS,
    ) -> AuditTrail:
        """Fetch the audit events that match all given filters, oldest first.

        Args:
            credential: Return only the actions of this credential or access key.
            volume: Return only events for the volume that had this name.
            kind: Return only events with this code, such as `"snapshot-deleted"`.
            after: Return only events with a higher number. Pass the `next` field of the previous result.
            timeout: The time limit in seconds for each page of events.

        Raises:
            InvalidRequest: `kind` is unknown.
        """
        events: list[AuditEvent] = []
        while True:
            page = await self._control(FetchAuditTrail(after, credential, volume, kind), timeout)
            events += page.events
            if not page.events:
                return AuditTrail(tuple(events), page.next, page.dropped_before)
            after = page.next

    async def set_delete_logging(
        self, name: str, enabled: bool, *, timeout: TimeLimit = OPERATION_SECONDS
    ) -> None:
        """Start or stop adding the deleted objects of a bucket or file tree to the audit trail.

        The setting applies to every deletion that begins after this method returns. While it is on, each
        deleting request also waits for the control plane.

        Raises:
            NotFound: The volume does not exist.
            InvalidRequest: The volume is a block device.
        """
        cluster = self._cluster
        deadline = cluster.caller.now() + seconds(timeout)
        changed = await self._control(SetDeleteLogging(name, enabled, cluster.next_request()), timeout)
        kind, query = require_volume(changed).kind, FetchView(name, changed.revision)

        async def check_owner() -> None:
            """Confirm that the owner knows the setting. Any later owner is assigned after it."""
            owner = cluster.find_address((await cluster.fetch_volume(name, kind, deadline)).owner)
            if owner is not None:
                until = min(deadline, cluster.caller.now() + ATTEMPT_SECONDS)
                response = await cluster.caller.call(owner, query, (), until)
                response.payload.release()
                if check_response(query, response.message).revision < changed.revision:
                    raise Unavailable(f"The node that serves {name!r} has not received the setting yet.")

        await cluster.retry(check_owner, deadline)

    async def delete_logging(self, name: str, *, timeout: TimeLimit = OPERATION_SECONDS) -> bool:
        """Return True if deletions in a bucket or file tree are logged.

        Raises:
            NotFound: The volume does not exist.
        """
        cluster = self._cluster
        deadline = cluster.caller.now() + seconds(timeout)
        view = await cluster.retry(lambda: cluster.fetch_volume(name, "volume", deadline), deadline)
        return view.volume in (await self._control(FetchDeleteLogging(), timeout)).volumes
