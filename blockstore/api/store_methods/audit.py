"""The `Store` methods that account for deletions: the audit trail, its logging of objects, and erasure."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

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
from blockstore.runtime.machine.lazy_module import lazy_module

if TYPE_CHECKING:
    from blockstore.admin import erasure
else:
    erasure = lazy_module("blockstore.admin.erasure")

AUDIT_CODES = tuple(KINDS)
"""The codes of the events in the audit trail."""


@check_methods
class AuditMethods(StoreBase):
    """Shows who deleted, restored or reconfigured something, and erases deleted data."""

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

    async def erase(
        self,
        name: str,
        *,
        progress: Callable[[str, int, int], None] | None = None,
        timeout: TimeLimit = OPERATION_SECONDS,
    ) -> erasure.Erasure:
        """Return once no file of the store holds anything that was deleted or overwritten in a volume.

        This covers the data, names and metadata from before the call, and all deleted volumes that had the
        name. Nothing readable is changed, and clients can keep writing. It needs the role `admin`. After an
        interruption or an error, repeat the call.

        Args:
            name: The name of a bucket, file tree or block device, which may have been deleted.
            progress: Called with the stage, the bytes rewritten so far and their expected total. The stages
                are `"surveying"`, `"merging"`, `"rewriting"`, `"verifying"` and `"waiting"`. It may run in
                another thread.
            timeout: The time limit in seconds for each request, and for a pause in the progress.

        Raises:
            ErasureIncomplete: A snapshot, a version, a clone, an offline disk or something else still holds
                deleted data. The error's `result` names the obstacles.
            NotFound: No volume has ever had the name.
            InvalidRequest: Some node runs a release before 0.7.0.
        """
        run = erasure.ErasureRun(self._cluster, name, progress or (lambda *_: None), timeout)
        await run.erase()
        return run.conclude(await self.audit_trail(volume=name, timeout=timeout))
