"""Final removal of a deleted parent volume once no clone needs it (`transactions/deleted_parents.py`)."""

from __future__ import annotations

import logging

from blockstore.config import OPERATION_SECONDS
from blockstore.control.transactions.deleted_parents import remove_deleted_parent
from blockstore.errors import BlockStoreError, TransactionConflict
from blockstore.ids import VolumeId
from blockstore.volume.chunks.node_services import OwnerServices
from blockstore.volume.journal.control_record import wait_for_catch_up

log = logging.getLogger("blockstore.volume")


async def remove_when_unneeded(world: OwnerServices, volume: VolumeId) -> None:
    """Remove the volume from the control plane when its last clone is gone.

    The task runs until the owner is stopped, which the removal causes.
    """
    control = world.control
    request = control.next_request()
    while True:
        revision = control.revision
        planned = remove_deleted_parent(control.views, volume=volume, request=request)
        if planned is None:
            await control.changed(revision)
            continue
        deadline = world.clock.now() + OPERATION_SECONDS
        try:
            await control.transact(
                planned.compares, planned.puts, planned.deletes, request=request, deadline=deadline
            )
        except TransactionConflict:
            await wait_for_catch_up(control, revision)
        except BlockStoreError as error:
            log.info("deleted_volume_cleanup_failed volume=%d why=%s", volume, error)
            await wait_for_catch_up(control, revision)
        else:
            log.info("deleted_volume_cleaned_up volume=%d", volume)
            await control.changed(revision)
