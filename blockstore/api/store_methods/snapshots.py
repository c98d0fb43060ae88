"""The `Store` methods for snapshots of several volumes, snapshot schedules and backup schedules."""

from __future__ import annotations

import logging
from abc import abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from blockstore.api.bucket import Bucket
from blockstore.api.snapshot import Snapshot
from blockstore.api.store_methods.base import KIND, StoreBase
from blockstore.arguments.boundary import check_methods
from blockstore.client.history import fetch_group_snapshot
from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.codec.feature_level import LEVEL_WITH_BACKUP_OUTCOMES
from blockstore.codec.messages import (
    BackupScheduleView,
    ListSchedules,
    NoteBackup,
    NoteBackupLocks,
    NoteBackupRun,
    ScheduleView,
    SetBackupSchedule,
    SetSchedule,
    SnapshotRecord,
    VolumeView,
)
from blockstore.config import OPERATION_SECONDS
from blockstore.errors import (
    InvalidRequest,
)
from blockstore.ids import NodeId, VolumeId
from blockstore.models import block
from blockstore.models.bucket import check_snapshot_name
from blockstore.runtime.machine.lazy_module import lazy_module
from blockstore.schedules.slots import FALLBACK_ZONE, local_zone, parse_time
lazy from blockstore.schedules.normalization import normalize_rules, normalize_zone

if TYPE_CHECKING:
    from blockstore.api import block_device as device_api
    from blockstore.api import file_tree as tree_api
    from blockstore.client import group_snapshot
    from blockstore.devices import reading as device_reading
    from blockstore.trees import client_state as tree_state
else:
    group_snapshot = lazy_module("blockstore.client.group_snapshot")
    device_api = lazy_module("blockstore.api.block_device")
    tree_api = lazy_module("blockstore.api.file_tree")
    device_reading = lazy_module("blockstore.devices.reading")
    tree_state = lazy_module("blockstore.trees.client_state")

log = logging.getLogger("blockstore.api")


@check_methods
class SnapshotMethods(StoreBase):
    """Takes consistent snapshots of several volumes and manages schedules."""

    # --- Provided by the store

    @abstractmethod
    async def bucket(self, name: str, *, timeout: TimeLimit = OPERATION_SECONDS) -> Bucket: ...

    @abstractmethod
    async def file_tree(self, name: str, *, timeout: TimeLimit = OPERATION_SECONDS) -> tree_api.FileTree: ...

    @abstractmethod
    def _tree_of(
        self,
        view: VolumeView,
        names: tree_state.TreeClientState | None = None,
        record: SnapshotRecord | None = None,
    ) -> tree_api.FileTree: ...

    # --- Snapshots of several volumes

    async def snapshot_file_trees(
        self,
        names: Iterable[str],
        snapshot: str,
        *,
        exist_ok: bool = False,
        timeout: TimeLimit = OPERATION_SECONDS,
    ) -> list[tree_api.FileTree]:
        """Take snapshots of several file trees at the same point in time.

        The snapshots are consistent with each other. If they contain a write, they also contain every write
        to these volumes that completed before it started. Writes pause for a few milliseconds per volume.

        Args:
            names: The names of the volumes.
            snapshot: The name to give each snapshot.
            exist_ok: If every volume already has a snapshot with this name, return those snapshots.

        Returns:
            One snapshot per volume, in the order of `names`.

        Raises:
            NotFound: A volume does not exist.
            AlreadyExists: The snapshot name is in use and `exist_ok` does not apply.
            Unavailable: Writes could not be paused on all volumes at the same time.
        """
        trees = [await self.file_tree(name, timeout=timeout) for name in dict.fromkeys(names)]
        records = await self._snapshot_group([tree._session for tree in trees], snapshot, exist_ok, timeout)
        return [self._tree_of(tree._view, None, record) for tree, record in zip(trees, records, strict=True)]

    async def _snapshot_group(
        self, sessions: Sequence[VolumeSession], snapshot: str, exist_ok: bool, timeout: TimeLimit
    ) -> list[SnapshotRecord]:
        """Take a consistent snapshot of the volumes, or reuse an existing one if `exist_ok`."""
        check_snapshot_name(snapshot)
        if not sessions:
            raise InvalidRequest("Specify at least one volume.")
        existing = await fetch_group_snapshot(sessions, snapshot, timeout) if exist_ok else []
        return existing or await group_snapshot.take_group_snapshot(sessions, snapshot, timeout)

    async def snapshot_buckets(
        self,
        names: Iterable[str],
        snapshot: str,
        *,
        exist_ok: bool = False,
        timeout: TimeLimit = OPERATION_SECONDS,
    ) -> list[Snapshot]:
        """Take snapshots of several buckets at the same point in time.

        The snapshots are consistent with each other. If they contain a write, they also contain every write
        to these volumes that completed before it started. Writes pause for a few milliseconds per volume.

        Args:
            names: The names of the volumes.
            snapshot: The name to give each snapshot.
            exist_ok: If every volume already has a snapshot with this name, return those snapshots.

        Returns:
            One snapshot per volume, in the order of `names`.

        Raises:
            NotFound: A volume does not exist.
            AlreadyExists: The snapshot name is in use and `exist_ok` does not apply.
            Unavailable: Writes could not be paused on all volumes at the same time.
        """
        buckets = [await self.bucket(name, timeout=timeout) for name in dict.fromkeys(names)]
        sessions = [self._session(bucket.name, KIND, bucket._view.volume) for bucket in buckets]
        records = await self._snapshot_group(sessions, snapshot, exist_ok, timeout)
        return [Snapshot(session, record) for session, record in zip(sessions, records, strict=True)]

    async def snapshot_block_devices(
        self,
        names: Iterable[str],
        snapshot: str,
        *,
        exist_ok: bool = False,
        timeout: TimeLimit = OPERATION_SECONDS,
    ) -> list[device_api.DeviceSnapshot]:
        """Take snapshots of several block devices at the same point in time.

        The snapshots are consistent with each other. If they contain a write, they also contain every write
        to these volumes that completed before it started. Writes pause for a few milliseconds per volume.

        Args:
            names: The names of the volumes.
            snapshot: The name to give each snapshot.
            exist_ok: If every volume already has a snapshot with this name, return those snapshots.

        Returns:
            One snapshot per volume, in the order of `names`.

        Raises:
            NotFound: A volume does not exist.
            AlreadyExists: The snapshot name is in use and `exist_ok` does not apply.
            Unavailable: Writes could not be paused on all volumes at the same time.
        """
        from blockstore.devices.group_snapshot import snapshot_together

        check_snapshot_name(snapshot)
        unique_names = list(dict.fromkeys(names))
        if not unique_names:
            raise InvalidRequest("Specify at least one block device.")
        for name in unique_names:
            block.check_device_name(name)
        sessions = [(await self._ready.volumes.find(name, block.KIND, timeout))[0] for name in unique_names]
        records = await fetch_group_snapshot(sessions, snapshot, timeout) if exist_ok else []
        records = records or await snapshot_together(sessions, snapshot, timeout)
        return [
            device_api.DeviceSnapshot(
                session, record, await device_reading.fetch_size(session, record.sequence, timeout)
            )
            for session, record in zip(sessions, records, strict=True)
        ]

    # --- Schedules

    async def set_schedule(
        self,
        name: str,
        keep: str,
        *,
        at: str = "00:00",
        zone: str = "",
        timeout: TimeLimit = OPERATION_SECONDS,
    ) -> None:
        """Take snapshots of a volume on a schedule.

        Scheduled snapshots are deleted when no retention rule keeps them, unless they are held.

        Args:
            name: The name of the volume.
            keep: The retention rules, which also set the frequency. For example, `"hourly=24 daily=14
                weekly=8"` takes a snapshot every hour. It keeps the first snapshot of each of the last 24
                hours, 14 days and 8 weeks that have one.
            at: The time of day as `HH:MM`. An hourly schedule uses only the minute.
            zone: A time zone name such as `"Europe/Berlin"`. Defaults to the local time zone. If that has no
                name, UTC is used and a warning is logged.
        """
        keep, zone = normalize_rules(keep), normalize_zone(zone) or _default_time_zone()
        request = self._cluster.next_request()
        await self._control(SetSchedule(name, keep, zone, parse_time(at), request), timeout)

    async def remove_schedule(self, name: str, *, timeout: TimeLimit = OPERATION_SECONDS) -> None:
        """Remove the snapshot schedule of a volume. Existing snapshots remain until you delete them."""
        await self._control(SetSchedule(name, "", "", 0, self._cluster.next_request()), timeout)

    async def schedules(self, *, timeout: TimeLimit = OPERATION_SECONDS) -> list[ScheduleView]:
        """List the snapshot schedules, sorted by volume name."""
        return list((await self._control(ListSchedules(), timeout)).schedules)

    async def set_backup_schedule(
        self,
        repository: str,
        keep: str,
        secret: str,
        *,
        at: str = "00:00",
        zone: str = "",
        node: int = 0,
        environment: Mapping[str, str] | None = None,
        timeout: TimeLimit = OPERATION_SECONDS,
    ) -> None:
        """Back up the entire store on a schedule.

        Args:
            repository: The location of the backup repository.
            keep: The retention rules for backup versions, as for `set_schedule`.
            secret: The secret that unlocks the repository.
            at: The time of day, as for `set_schedule`.
            zone: The time zone, as for `set_schedule`.
            node: The ID of the node that runs the backups. Defaults to the current leader.
            environment: The environment variables that the node needs to access an S3 repository.
        """
        keep, zone = normalize_rules(keep), normalize_zone(zone) or _default_time_zone()
        minute, variables = parse_time(at), tuple((environment or {}).items())
        request = self._cluster.next_request()
        message = SetBackupSchedule(repository, keep, zone, minute, NodeId(node), secret, variables, request)
        await self._control(message, timeout)

    async def remove_backup_schedule(
        self, repository: str, *, timeout: TimeLimit = OPERATION_SECONDS
    ) -> None:
        """Remove the backup schedule for a repository. Existing backups are not deleted."""
        request = self._cluster.next_request()
        await self._control(SetBackupSchedule(repository, "", "", 0, NodeId(0), "", (), request), timeout)

    async def backup_schedules(self, *, timeout: TimeLimit = OPERATION_SECONDS) -> list[BackupScheduleView]:
        """List the backup schedules with the result of their latest runs."""
        return list((await self._control(ListSchedules(), timeout)).backups)

    async def _note_backup(
        self, volume: VolumeId, repository: str, taken: float, *, timeout: TimeLimit = OPERATION_SECONDS
    ) -> None:
        """Record for `status` that the repository holds a backup of the volume from the time `taken`."""
        request = self._cluster.next_request()
        await self._control(NoteBackup(volume, repository, taken, request), timeout)

    async def _note_backup_locks(
        self, repository: str, problem: str, *, timeout: TimeLimit = OPERATION_SECONDS
    ) -> None:
        """Record for `status` why the repository's locks were not extended. An empty text clears that."""
        await self._control(NoteBackupLocks(repository, problem, self._cluster.next_request()), timeout)

    async def _note_backup_run(
        self,
        repository: str,
        volumes: str,
        run: int,
        state: str,
        error: str,
        *,
        timeout: TimeLimit = OPERATION_SECONDS,
    ) -> None:
        """Record for `status` that a backup run is in progress, or how it ended."""
        if await self._cluster.supports_level(LEVEL_WITH_BACKUP_OUTCOMES, timeout):
            request = self._cluster.next_request()
            await self._control(NoteBackupRun(repository, volumes, run, state, error, request), timeout)


def _default_time_zone() -> str:
    """Return the name of the local time zone, or warn and return the fallback zone."""
    if zone := local_zone():
        return zone
    log.warning(
        "Could not determine the name of the local time zone, so the schedule uses %s.", FALLBACK_ZONE
    )
    return FALLBACK_ZONE
