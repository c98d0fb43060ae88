"""Creation of clones, and release of anchors that no clone needs.

A clone is created in four steps, once `clone_compaction.py` has reclaimed what it must not freeze.
docs/design/volume.md describes the state after a crash between any two.

1. A journal record sets an anchor, after which no chunk is dropped.
2. A checkpoint is written unless the last one covers the snapshot. The clone's head is written to a chunk of
   this volume.
3. One control plane transaction creates the clone's name, record and dependencies. It uses the client's
   request ID, so it is applied once even across owners.
4. The anchor is fixed, so that it retains only the chunks opened before.

An anchor that no clone uses can be released if the clone is not still being created and the local control
plane replica is current. To ensure both, the owner first commits a change to the volume's record. No
transaction based on the earlier record can succeed after that, and the replica is at least as recent as the
commit. An owner's claim gives the same guarantee for all earlier owners.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Awaitable, Callable

import trio

from blockstore.codec.files.journal_record import (
    AnchorFixedRecord,
    AnchorRecord,
    AnchorReleasedRecord,
)
from blockstore.codec.files.run_file import ANCHOR_OPEN
from blockstore.codec.messages import Failed, SnapshotClone, VolumeCall, WriteResponse
from blockstore.config import OPERATION_SECONDS
from blockstore.control.state.views import clone_key
from blockstore.control.transactions import commands
from blockstore.errors import BlockStoreError, Busy, TransactionConflict, Unavailable
from blockstore.ids import RequestId
from blockstore.volume.journal.checkpoint_driver import Checkpointer
from blockstore.volume.journal.control_record import wait_for_catch_up
from blockstore.volume.journal.owner import OnResult
from blockstore.volume.journal.owner_context import OwnerContext
from blockstore.volume.maintenance.clone_compaction import CloneCompactor

log = logging.getLogger("blockstore.volume")

WAITING_MAX = 64
"""Limit for queued clone requests. They run sequentially, and usually within a second."""
ANCHOR_CHECK_SECONDS = 2.0


class CloneManager:
    def __init__(
        self,
        tenure: OwnerContext,
        checkpointer: Checkpointer,
        checkpoint: Callable[[], Awaitable[None]],
        wake: Callable[[], None],
        compactor: CloneCompactor,
    ) -> None:
        self.compactor = compactor
        self._services, self._control_record, self._core = tenure.services, tenure.control_record, tenure.core
        self._checkpointer, self._checkpoint = checkpointer, checkpoint
        self._applied, self._commit_own, self._wake = tenure.applied, tenure.commit, wake
        self._volume, self._state = tenure.state.volume, tenure.state
        self._waiting: deque[tuple[VolumeCall, SnapshotClone]] = deque()
        self._due = trio.Event()
        self._is_serving = False
        self._creating_since: int | None = None
        """Set while a clone is being created. Anchors after this sequence belong to that clone."""

    def take(self, call: VolumeCall, op: SnapshotClone, on_result: OnResult) -> None:
        """Queue a new clone request. Raise Busy if the queue is full."""
        if len(self._waiting) >= WAITING_MAX:
            raise Busy("the node that serves the volume has too many queued clone requests")
        self._core.expect(call.request, on_result)
        self._waiting.append((call, op))
        self._due.set()

    async def run(self) -> None:
        """Serve clone requests and maintain the anchors until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._serve_queue)
            nursery.start_soon(self._maintain_anchors)

    # --- creating clones

    async def _serve_queue(self) -> None:
        """Serve the queued clone requests one at a time."""
        while True:
            await self._due.wait()
            self._due = trio.Event()
            while self._waiting:
                self._is_serving = True
                await self._serve(*self._waiting.popleft())
                self._is_serving = False

    async def _serve(self, call: VolumeCall, op: SnapshotClone) -> None:
        """Create a clone and journal the fixing of its anchor, or refuse the request."""
        began = self._services.clock.now()
        try:
            anchor = await self._create_clone(call.request, op, began + OPERATION_SECONDS)
        except BlockStoreError as error:
            self._core.refuse((call.request,), error)
            return
        self._core.submit(call.request, AnchorFixedRecord(call.request, call.settled, anchor), None)
        self._wake()
        log.info(
            "cloned volume=%d anchor=%d seconds=%.3f",
            self._volume,
            anchor,
            self._services.clock.now() - began,
        )
        await self.compactor.seal_retained()

    async def _create_clone(self, request: RequestId, op: SnapshotClone, deadline: float) -> int:
        """Create the clone and return its anchor, or 0 if it was created earlier and no longer needs one."""
        control = self._services.control
        await control.catch_up(deadline)
        if control.views.state.find_request(request) is not None:  # Created earlier; the response was lost.
            return self._anchor_of(op.clone)
        commands.check_clone(control.views, parent=self._volume, name=op.clone)
        if op.name in self._state.snapshots:
            await self.compactor.compact()
        lineage = commands.lineage_of(control.views, self._volume)
        self._creating_since = self._state.sequence
        try:
            own_request = self._core.journal.own_request()
            result = await self._applied(
                own_request, AnchorRecord(own_request, own_request.number, op.name, op.clone)
            )
            if isinstance(result, Failed):
                raise result.to_error()
            assert isinstance(result, WriteResponse)
            anchor = result.sequence
            root = await self._checkpointer.write_base(self._state.anchors[anchor], self._checkpoint)
            deadline = self._services.clock.now() + OPERATION_SECONDS  # Writing the base can take any time.
            await self._commit(request, op, anchor, lineage, root, deadline)
        finally:
            self._creating_since = None
        return anchor

    async def _commit(
        self,
        request: RequestId,
        op: SnapshotClone,
        anchor: int,
        lineage: commands.CloneLineage,
        root: bytes,
        deadline: float,
    ) -> None:
        """Register the clone with the control plane, retrying conflicts until the deadline."""
        control, clock = self._services.control, self._services.clock
        while True:
            revision = control.revision
            planned = commands.create_clone(
                control.views,
                control.eligible_owners(),
                parent=self._control_record.current(),
                lineage=lineage,
                snapshot=op.name,
                anchor=anchor,
                name=op.clone,
                root=root,
                created=clock.wall(),
                request=request,
            )
            try:
                await control.transact(planned.compares, planned.puts, request=request, deadline=deadline)
            except TransactionConflict:
                if control.views.modified(clone_key(self._volume)) != lineage.revision:
                    raise Busy(
                        "the source volume became independent of its own source while it was being cloned"
                    ) from None
                if clock.now() >= deadline:
                    raise Unavailable(
                        "Timed out creating the clone because of concurrent changes to the volume."
                    ).with_remedy("Try again.") from None
                await wait_for_catch_up(control, revision)
                continue
            control.event("volume-created", f"Created {op.clone!r} as a clone of {op.name!r}.")
            return

    def _anchor_of(self, clone: str) -> int:
        """Return the anchor that the named clone has in this volume, or 0."""
        views = self._services.control.views
        volume = views.volume_by_name(clone)
        record = None if volume is None else views.clone(volume.volume)
        bases = () if record is None else record.bases
        return next((base.anchor for base in bases if base.volume == self._volume), 0)

    # --- anchors

    async def _maintain_anchors(self) -> None:
        """Periodically reconcile the anchors with the existing clones."""
        while True:
            await trio.sleep(ANCHOR_CHECK_SECONDS)
            try:
                await self._reconcile_anchors()
            except BlockStoreError as error:
                log.info("anchor_release_failed volume=%d why=%s", self._volume, error)

    def has_work(self) -> bool:
        """Return True if a clone is being created, or if an anchor must be fixed or released."""
        if self._waiting or self._is_serving:
            return True
        anchors = self._state.anchors.values()
        needed = self._services.control.views.anchors_of(self._volume) if anchors else frozenset[int]()
        return any(anchor.anchor not in needed or anchor.until == ANCHOR_OPEN for anchor in anchors)

    async def _reconcile_anchors(self) -> None:
        """Fix the anchors that a previous owner left open, and release those that no clone needs."""
        since = self._creating_since
        idle = [anchor for number, anchor in self._state.anchors.items() if since is None or number <= since]
        if not idle:
            return
        needed = self._services.control.views.anchors_of(self._volume)
        for anchor in idle:
            if anchor.anchor in needed and anchor.until == ANCHOR_OPEN:
                own_request = self._core.journal.own_request()
                await self._applied(
                    own_request, AnchorFixedRecord(own_request, own_request.number, anchor.anchor)
                )
        if all(anchor.anchor in needed for anchor in idle):
            return
        await self._control_record.change()
        needed = self._services.control.views.anchors_of(self._volume)
        for anchor in idle:
            if anchor.anchor not in needed:
                await self._commit_own(AnchorReleasedRecord(anchor.anchor))
                log.info("anchor_released volume=%d anchor=%d", self._volume, anchor.anchor)
