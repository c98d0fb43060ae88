"""A store: its buckets and block devices, its health, its credentials. The async class; `blocking.py` has
the other twin."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import dataclass, replace
from functools import cached_property
from types import TracebackType
from typing import Self, TypeVar

from msgspec.structs import replace as replace_fields

from blockstore.api.advice.explaining import explain
from blockstore.api.advice.new_disk import add_disk
from blockstore.api.advice.node_plan import Action, NodePlan, parse_digest, plan_node
from blockstore.api.advice.vitals import NodeVitals, ask_nodes, fetch_vitals, why_silent
from blockstore.api.block_device import BlockDevice, DeviceSnapshot, open_for_writing
from blockstore.api.bucket import Bucket
from blockstore.api.copying.awaited_tree import FileTree
from blockstore.api.devices.block_holding import snapshot_together
from blockstore.api.devices.block_reading import fetch_size, words
from blockstore.api.devices.block_writer import Writer, make_header
from blockstore.api.snapshot import Snapshot
from blockstore.api.trees.content.versions import fetch_version
from blockstore.api.trees.file_tree import make_root
from blockstore.api.trees.tree_names import TreeNames
from blockstore.client import access_keys
from blockstore.client.access_keys import AccessKey
from blockstore.client.cluster import ClusterSession, told_volume
from blockstore.client.history import fetch_snapshots, taken_before
from blockstore.client.one_instant import snapshot_at_once
from blockstore.client.session import VolumeSession
from blockstore.client.time_limit import Limit, seconds
from blockstore.client.value_source import Offload
from blockstore.client.volume_sessions import VolumeSessions
from blockstore.codec.general_messages import Request, check_fields
from blockstore.codec.level import LEVEL
from blockstore.codec.messages import (
    BackupScheduleView,
    ChangeNode,
    ChangePolicy,
    ChangeZone,
    ChunkReport,
    CreateCredential,
    CreateVolume,
    CredentialView,
    DiskAdded,
    DiskScrub,
    Durability,
    Event,
    Events,
    FetchDurability,
    FetchEvents,
    FetchStatus,
    ListCredentials,
    ListSchedules,
    ListVolumes,
    MuteFact,
    NodeView,
    NoteBackup,
    RevokeCredential,
    ScheduleView,
    Scrub,
    SetBackupSchedule,
    SetSchedule,
    SnapshotRecord,
    Status,
    UnmuteFact,
    VolumeView,
)
from blockstore.config import OPERATION_SECONDS
from blockstore.errors import (
    AlreadyExists,
    InvalidRequest,
    PlanOutdated,
    ProtocolViolation,
    SnapshotHeld,
    Unavailable,
    kind_words,
)
from blockstore.ids import BY_NAME, NodeId, VolumeId
from blockstore.kinds import block, tree
from blockstore.kinds.bucket import check_bucket_name, check_snapshot_name, check_volume_name
from blockstore.kinds.turns import Wake
from blockstore.placement.target import parse_target
from blockstore.runtime.loop.program_loop import new_event
from blockstore.schedules.slots import NAMELESS, local_zone, parse_time

KIND = "bucket"

log = logging.getLogger("blockstore.api")

M = TypeVar("M")


@dataclass(frozen=True)
class Opened:
    """What a store works with, for as long as it is open."""

    cluster: ClusterSession
    offload: Offload
    credentials: str | None  # path of the bundle it was opened with
    wall: Callable[[], float] = time.time

    @cached_property
    def volumes(self) -> VolumeSessions:
        return VolumeSessions(self.cluster)


class Store:
    """`async with` it: everything it needs is opened on entering and closed on leaving."""

    def __init__(self, opening: AbstractAsyncContextManager[Opened], place: object = "") -> None:
        """`place` is what it is called when it is printed."""
        self._opening, self._place = opening, place
        self._opened: Opened | None = None

    def __repr__(self) -> str:
        return f"<Store {self._place}>"

    async def __aenter__(self) -> Self:
        self._opened = await self._opening.__aenter__()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._opened = None
        await self._opening.__aexit__(
            None, None, None
        )  # so what the block raised goes on as it is, in no group

    # --- buckets

    async def create_bucket(
        self,
        name: str,
        *,
        policy: str | None = None,
        durability: str | None = None,
        exist_ok: bool = False,
        timeout: Limit = OPERATION_SECONDS,
    ) -> Bucket:
        """Make a bucket under a policy: `replicated(3)`, `ec(4,2)`; without one, the store's default. Or say
        how durable it must be, `durability="9 nines"`: then the policy is chosen that reaches that on the
        disks there are in the least space. AlreadyExists, unless `exist_ok` and policy or target agree.

        A policy that names no failure domain uses zones if there are at least as many zones as fragments,
        and nodes otherwise. The bucket's `policy` shows the choice."""
        check_bucket_name(name)
        message = self._creation(name, KIND, policy, durability, exist_ok)
        return self.bucket_of(told_volume(await self._control(message, timeout)))

    async def bucket(self, name: str, *, timeout: Limit = OPERATION_SECONDS) -> Bucket:
        """The bucket that has the name now. It stays that one: once it is deleted, using it raises NotFound,
        also when another has been made under the name. NotFound."""
        check_bucket_name(name)
        return self.bucket_of((await self._ready.volumes.find(name, KIND, timeout))[1])

    async def buckets(self, *, timeout: Limit = OPERATION_SECONDS) -> list[VolumeView]:
        """All of them, by name: with `name`, `policy`, `owner` and `epoch`."""
        volumes = (await self._control(ListVolumes(KIND), timeout)).volumes
        return sorted(volumes, key=lambda volume: volume.name)

    async def delete_bucket(
        self, name: str, *, even_held: bool = False, timeout: Limit = OPERATION_SECONDS
    ) -> None:
        """Delete a bucket with all its objects and snapshots. NotFound, or SnapshotHeld when one of them is
        held. With `even_held` its owner is not asked about that, and need not be there."""
        check_bucket_name(name)
        await self._delete(name, KIND, even_held, timeout)

    async def _delete(self, name: str, kind: str, even_held: bool, timeout: Limit) -> None:
        session, _ = await self._ready.volumes.find(name, kind, timeout)
        if not even_held:
            for snapshot in await fetch_snapshots(session, timeout):
                if snapshot.held:
                    raise SnapshotHeld(f"Snapshot {snapshot.name!r} of {kind_words(kind)} {name!r}")
        await self._ready.volumes.delete(session, timeout)

    # --- block devices

    async def create_block_device(
        self,
        name: str,
        size: int,
        *,
        policy: str | None = None,
        durability: str | None = None,
        exist_ok: bool = False,
        new_wake: Callable[[], Wake] = new_event,
        timeout: Limit = OPERATION_SECONDS,
    ) -> BlockDevice:
        """Make a virtual disk of `size` bytes, up to 64 TiB, which takes no space before it is written to,
        and open it for writing. `policy` and `durability` are as of a bucket, and names are shared with
        those. AlreadyExists, unless `exist_ok` and size, policy and target agree."""
        block.check_device_name(name)
        block.check_size(size)
        message = self._creation(name, block.KIND, policy, durability, exist_ok=True)
        view = told_volume(await self._control(message, timeout))
        session = self.session(name, block.KIND, view.volume)
        if not await make_header(session, size, timeout):  # a device that was not finished has none
            if not exist_ok:
                raise AlreadyExists(words(name), "block device", name)
            found = await fetch_size(session, 0, timeout)
            if found != size:
                raise AlreadyExists(f"{words(name)} with {found:,} bytes, not {size:,}", "block device", name)
        return await open_for_writing(session, view, new_wake, timeout)

    async def block_device(
        self,
        name: str,
        *,
        writable: bool = False,
        new_wake: Callable[[], Wake] = new_event,
        timeout: Limit = OPERATION_SECONDS,
    ) -> BlockDevice:
        """The block device that has the name now, and it stays that one, as with `bucket`. A device has one
        writer: opened with `writable`, it is taken over, and whoever wrote to it until now gets TakenOver.
        NotFound."""
        block.check_device_name(name)
        session, view = await self._ready.volumes.find(name, block.KIND, timeout)
        if writable:
            return await open_for_writing(session, view, new_wake, timeout)
        return BlockDevice(session, view, await fetch_size(session, 0, timeout))

    async def block_devices(self, *, timeout: Limit = OPERATION_SECONDS) -> list[VolumeView]:
        """All of them, by name: with `name`, `policy`, `owner` and `epoch`."""
        volumes = (await self._control(ListVolumes(block.KIND), timeout)).volumes
        return sorted(volumes, key=lambda volume: volume.name)

    async def create_file_tree(
        self,
        name: str,
        *,
        policy: str | None = None,
        durability: str | None = None,
        exist_ok: bool = False,
        timeout: Limit = OPERATION_SECONDS,
    ) -> FileTree:
        """Make an empty file tree; the options are those of `create_bucket`. AlreadyExists."""
        check_volume_name("file tree", name)
        message = self._creation(name, tree.KIND, policy, durability, exist_ok=True)
        found = self.tree_of(told_volume(await self._control(message, timeout)))
        if not await make_root(found.session, timeout):  # one that was not finished has none
            if not exist_ok:
                raise AlreadyExists(f"file tree {name!r}", "file tree", name)
            await fetch_version(found.session, timeout)
        return found

    async def file_tree(self, name: str, *, timeout: Limit = OPERATION_SECONDS) -> FileTree:
        """NotFound."""
        check_volume_name("file tree", name)
        session, view = await self._ready.volumes.find(name, tree.KIND, timeout)
        await fetch_version(session, timeout)
        return self.tree_of(view)

    async def file_trees(self, *, timeout: Limit = OPERATION_SECONDS) -> list[VolumeView]:
        """Every file tree there is, in the order of their names."""
        volumes = (await self._control(ListVolumes(tree.KIND), timeout)).volumes
        return sorted(volumes, key=lambda volume: volume.name)

    async def delete_file_tree(
        self, name: str, *, even_held: bool = False, timeout: Limit = OPERATION_SECONDS
    ) -> None:
        """Delete a file tree with all its snapshots. NotFound, or SnapshotHeld, as of a bucket."""
        check_volume_name("file tree", name)
        await self._delete(name, tree.KIND, even_held, timeout)

    async def snapshot_file_trees(
        self,
        names: Iterable[str],
        snapshot: str,
        *,
        exist_ok: bool = False,
        timeout: Limit = OPERATION_SECONDS,
    ) -> list[FileTree]:
        """A snapshot of that name of each of these trees, all of one instant, as `snapshot_buckets` takes
        them."""
        if isinstance(names, str):
            raise InvalidRequest(f"Name file trees in a list: [{names!r}].")
        trees = [await self.file_tree(name, timeout=timeout) for name in dict.fromkeys(names)]
        records = await self._together([one.session for one in trees], snapshot, exist_ok, timeout)
        return [self.tree_of(one.view, None, record) for one, record in zip(trees, records, strict=True)]

    async def _together(
        self, sessions: Sequence[VolumeSession], snapshot: str, exist_ok: bool, timeout: Limit
    ) -> list[SnapshotRecord]:
        check_snapshot_name(snapshot)
        if not sessions:
            raise InvalidRequest("Name one at least.")
        found = await taken_before(sessions, snapshot, timeout) if exist_ok else []
        return found or await snapshot_at_once(sessions, snapshot, timeout)

    async def snapshot_buckets(
        self,
        names: Iterable[str],
        snapshot: str,
        *,
        exist_ok: bool = False,
        timeout: Limit = OPERATION_SECONDS,
    ) -> list[Snapshot]:
        """A snapshot of that name of each of these buckets, all of one instant: of changes that follow one
        another, in whichever bucket, no snapshot has a later one without the earlier. Changes wait meanwhile,
        some milliseconds a bucket. NotFound; AlreadyExists, unless with `exist_ok` all of them have such a
        snapshot, which stays; Unavailable when they could not all be held."""
        if isinstance(names, str):
            raise InvalidRequest(f"Name buckets in a list: [{names!r}].")
        buckets = [await self.bucket(name, timeout=timeout) for name in dict.fromkeys(names)]
        sessions = [self.session(one.name, KIND, one.view.volume) for one in buckets]
        records = await self._together(sessions, snapshot, exist_ok, timeout)
        return [Snapshot(session, record) for session, record in zip(sessions, records, strict=True)]

    async def snapshot_block_devices(
        self,
        names: Iterable[str],
        snapshot: str,
        *,
        exist_ok: bool = False,
        timeout: Limit = OPERATION_SECONDS,
    ) -> list[DeviceSnapshot]:
        """A snapshot of that name of each of these devices, all of one instant: what was acknowledged before
        is in them, and of writes that follow one another, to whichever device, no later one without the
        earlier. Their writers wait meanwhile, some milliseconds a device. NotFound, AlreadyExists and
        `exist_ok` as of buckets; Unavailable when they could not all be held so long."""
        check_snapshot_name(snapshot)
        if isinstance(names, str):
            raise InvalidRequest(f"Name block devices in a list: [{names!r}].")
        wanted = list(dict.fromkeys(names))
        if not wanted:
            raise InvalidRequest("Name one block device at least.")
        for name in wanted:
            block.check_device_name(name)
        sessions = [(await self._ready.volumes.find(name, block.KIND, timeout))[0] for name in wanted]
        records = await taken_before(sessions, snapshot, timeout) if exist_ok else []
        records = records or await snapshot_together(sessions, snapshot, timeout)
        return [
            DeviceSnapshot(session, record, await fetch_size(session, record.sequence, timeout))
            for session, record in zip(sessions, records, strict=True)
        ]

    async def change_policy(
        self,
        name: str,
        policy: str | None = None,
        *,
        durability: str | None = None,
        timeout: Limit = OPERATION_SECONDS,
    ) -> VolumeView:
        """Protect a bucket or a block device in another way from now on: by a policy, or by how durable it
        must be. What it has already is written anew in the background, snapshots too; `facts()` of it say how
        many `bytes_of_former_policy` are left. Chunks that clones need stay as they are. NotFound.

        The failure domain is chosen as in `create_bucket`, except that passing the volume's current `policy`
        text keeps its domain."""
        target = 0 if durability is None else parse_target(durability)
        message = ChangePolicy(name, policy or "", self._cluster.next_request(), target, prefer_zones=True)
        return told_volume(await self._control(message, timeout))

    async def delete_block_device(
        self, name: str, *, even_held: bool = False, timeout: Limit = OPERATION_SECONDS
    ) -> None:
        """Delete a block device with all its snapshots. NotFound, or SnapshotHeld, as of a bucket."""
        block.check_device_name(name)
        await self._delete(name, block.KIND, even_held, timeout)

    # --- the cluster

    async def status(self, *, timeout: Limit = OPERATION_SECONDS) -> Status:
        """One sentence about the data, then facts."""
        status = await self._control(FetchStatus(), timeout)
        if status.level is None:  # nodes below level 5 report it only in their view
            await self._cluster.understands(LEVEL, timeout)
            return replace_fields(status, level=self._cluster.level)
        return status

    async def durability(self, *, timeout: Limit = OPERATION_SECONDS) -> Durability:
        """How safe the data is under each policy in use, and each volume with a target: what the model says,
        what may fail now, and whether the cluster could heal if its largest node died."""
        return await self._control(FetchDurability(), timeout)

    async def explain(self, what: str, *, timeout: Limit = OPERATION_SECONDS) -> tuple[ChunkReport, ...]:
        """Why chunks are as safe as they are: those of "bucket:object", one by its id, or those that are
        worst off of a bucket or a block device; nothing when all of it is whole. NotFound."""
        return await explain(self._cluster, await self.status(timeout=timeout), what, timeout)

    async def events(
        self, *, after: int = 0, wait: float = 0.0, timeout: Limit = OPERATION_SECONDS
    ) -> Events:
        """What happened, numbered above `after`; with `wait`, up to so many seconds for something to happen.
        Pass `next` of the answer as `after` to go on. Each node numbers for itself: ask through one store."""
        return await self._control(FetchEvents(after, wait), seconds(timeout) + wait, wait)

    async def past_events(self, *, timeout: Limit = OPERATION_SECONDS) -> list[Event]:
        """What happened lately, as far as any live node remembers: one that was started again has forgotten
        what was before. Oldest first."""
        cluster = self._cluster
        deadline = cluster.caller.now() + seconds(timeout)
        answers, _ = await ask_nodes(cluster, FetchEvents(0, 0.0), deadline, self._ready.wall)
        told = {(one.when, one.node, one.code, one.text): one for page, _ in answers for one in page.events}
        return [told[key] for key in sorted(told)]

    async def nodes(self, *, timeout: Limit = OPERATION_SECONDS) -> list[NodeView]:
        """The nodes that control knows, with their addresses, disks and whether they live."""
        cluster = self._cluster
        deadline = cluster.caller.now() + seconds(timeout)
        return list((await cluster.repeat(lambda: cluster.fetch_view("", deadline), deadline)).nodes)

    async def vitals(self, *, timeout: Limit = OPERATION_SECONDS) -> list[NodeVitals]:
        """What the nodes that answer say of themselves: release, clock, where their metrics are."""
        cluster = self._cluster
        return await fetch_vitals(cluster, self._ready.wall, cluster.caller.now() + seconds(timeout))

    async def why_silent(self, node: int, *, timeout: Limit = OPERATION_SECONDS) -> str:
        """What is wrong with a node that does not take part, as it says itself or as its address answers."""
        return await why_silent(self._cluster, NodeId(node), self._cluster.caller.now() + seconds(timeout))

    async def scrub(self, *, begin: bool = False, timeout: Limit = OPERATION_SECONDS) -> list[DiskScrub]:
        """How far each disk is read through in search of rot, by number; that never ends. With `begin`, all
        are read anew, as fast as clients let them; it is over on a disk when its `finished` is later than
        now. What is found damaged is made whole from the other copies. Unavailable when a live node did not
        hear of it."""
        cluster = self._cluster
        deadline = cluster.caller.now() + seconds(timeout)
        answers, silent = await ask_nodes(cluster, Scrub(begin), deadline, self._ready.wall)
        if begin and silent:
            raise Unavailable(f"Node {silent[0]} does not answer, and its disks are not read now; try again.")
        return sorted((disk for told, _ in answers for disk in told.disks), key=lambda one: one.disk)

    async def mute(
        self, code: str, seconds: float, *, of: str = "", timeout: Limit = OPERATION_SECONDS
    ) -> None:
        """Let facts of that code (see `status`) not count for so long; with `of`, only the one about that
        node, disk, volume or policy. They are listed all the same. What endangers data is muted for a day at
        most."""
        await self._control(MuteFact(code, of, seconds, self._cluster.next_request()), timeout)

    async def set_schedule(
        self, name: str, keep: str, *, at: str = "00:00", zone: str = "", timeout: Limit = OPERATION_SECONDS
    ) -> None:
        """Let the store take snapshots of a bucket or block device, and delete those that it took so when no
        rule keeps them: `keep="hourly=24 daily=14 weekly=8"` takes one each hour, and keeps the first of each
        of the last 24 hours, 14 days and 8 weeks that have one. `at` is the time of day, or the minute of an
        hourly schedule, by the clocks of `zone`, a name like `Europe/Berlin`; without one, of this machine's
        (UTC, with a warning in the log, if its time zone has no name). Snapshots that somebody holds stay."""
        zone = zone or _own_zone()
        request = self._cluster.next_request()
        await self._control(SetSchedule(name, keep, zone, parse_time(at), request), timeout)

    async def remove_schedule(self, name: str, *, timeout: Limit = OPERATION_SECONDS) -> None:
        """Take no more snapshots of it. Those that there are stay until somebody deletes them."""
        await self._control(SetSchedule(name, "", "", 0, self._cluster.next_request()), timeout)

    async def schedules(self, *, timeout: Limit = OPERATION_SECONDS) -> list[ScheduleView]:
        """The buckets and block devices of which snapshots are taken, in the order of their names."""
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
        timeout: Limit = OPERATION_SECONDS,
    ) -> None:
        """Let a node of the cluster back everything up to a repository that `secret` opens, and drop versions
        as `keep` says. It is node number `node`, or whichever leads; `environment` is what it needs for S3.
        `at` and `zone` are as for `set_schedule`."""
        minute, zone, variables = parse_time(at), zone or _own_zone(), tuple((environment or {}).items())
        request = self._cluster.next_request()
        message = SetBackupSchedule(repository, keep, zone, minute, NodeId(node), secret, variables, request)
        await self._control(message, timeout)

    async def remove_backup_schedule(self, repository: str, *, timeout: Limit = OPERATION_SECONDS) -> None:
        """Let nobody back up to it any more. What is there stays."""
        request = self._cluster.next_request()
        await self._control(SetBackupSchedule(repository, "", "", 0, NodeId(0), "", (), request), timeout)

    async def backup_schedules(self, *, timeout: Limit = OPERATION_SECONDS) -> list[BackupScheduleView]:
        """To which repositories the cluster backs up, and how it went last."""
        return list((await self._control(ListSchedules(), timeout)).backups)

    async def note_backup(
        self, volume: VolumeId, repository: str, taken: float, *, timeout: Limit = OPERATION_SECONDS
    ) -> None:
        """Let status know that a repository has a version of the volume, taken then."""
        request = self._cluster.next_request()
        await self._control(NoteBackup(volume, repository, taken, request), timeout)

    async def unmute(self, code: str, *, of: str = "", timeout: Limit = OPERATION_SECONDS) -> None:
        """Let them count again; without `of`, all of the code. NotFound."""
        await self._control(UnmuteFact(code, of, self._cluster.next_request()), timeout)

    async def add_disk(
        self, node: int, directory: str | os.PathLike[str], *, timeout: Limit = OPERATION_SECONDS
    ) -> DiskAdded:
        """Let a running node take an empty directory of its machine as one more disk. Data moves there in the
        background, until all disks are about equally full. May be repeated. NotFound; InvalidRequest says
        what is wrong with the directory."""
        return await add_disk(self._cluster, node, os.fspath(directory), timeout)

    async def drain_node(self, node: int, *, timeout: Limit = OPERATION_SECONDS) -> None:
        """Let a node leave: what it has moves to others, in the background, and it gets nothing new. It stays
        a member. `keep_node` takes it back."""
        await self._change_node(node, "leaving", timeout)

    async def keep_node(self, node: int, *, timeout: Limit = OPERATION_SECONDS) -> None:
        """A node that leaves is to stay after all."""
        await self._change_node(node, "active", timeout)

    async def pause_node(self, node: int, *, timeout: Limit = OPERATION_SECONDS) -> None:
        """What leaves a node stays there for now, and it gets nothing new; `drain_node` goes on.
        InvalidRequest when the node does not leave."""
        await self._change_node(node, "paused", timeout)

    async def move_node(self, node: int, zone: Sequence[str], *, timeout: Limit = OPERATION_SECONDS) -> None:
        """Say where a node stands now, from the outside in: ("hall-1", "rack-7"). Data that its policy wants
        in different zones moves apart."""
        await self._control(ChangeZone(NodeId(node), tuple(zone), self._cluster.next_request()), timeout)

    async def remove_node(
        self, node: int, *, accept_loss: bool = False, timeout: Limit = OPERATION_SECONDS
    ) -> None:
        """Take a node out of the cluster: one that lives when what it has is on others, one that does not
        answer at once, and then what it had is made anew. NotFound. LastCopy when some data is on no other
        node; with `accept_loss`, that is given up."""
        status = await self.status(timeout=timeout)
        if not any(one.node == node and one.live for one in status.nodes):
            try:
                await self._change_node(node, "gone", timeout, accept_loss=accept_loss)
                return
            except InvalidRequest:
                pass  # it is up after all, and has data
        await self._change_node(node, "retiring", timeout)

    async def plan_node(
        self, action: Action, node: int, successor: int = 0, *, timeout: Limit = OPERATION_SECONDS
    ) -> NodePlan:
        """What `drain_node` or `remove_node` would move, for how long, and how safe it is; "replace" is a
        removal when `successor` is there. InvalidRequest says what stands in the way."""
        plan = plan_node(await self.status(timeout=timeout), action, node, successor)
        if action == "drain":
            return plan
        with suppress(ProtocolViolation):  # nodes of an older release have no schedules
            schedules = await self.backup_schedules(timeout=timeout)
            plan = replace(plan, backups=tuple(one.place for one in schedules if one.node == node))
        return plan

    async def apply_plan(
        self, digest: str, *, accept_loss: bool = False, timeout: Limit = OPERATION_SECONDS
    ) -> NodePlan:
        """Carry out just what was planned. PlanOutdated when the cluster is another by now; LastCopy as of
        `remove_node`."""
        plan = await self.plan_node(*parse_digest(digest), timeout=timeout)
        if plan.digest != digest:
            raise PlanOutdated(digest)
        if plan.action == "drain":
            await self.drain_node(plan.node, timeout=timeout)
        else:
            await self.remove_node(plan.node, accept_loss=accept_loss, timeout=timeout)
        return plan

    async def _change_node(self, node: int, state: str, timeout: Limit, *, accept_loss: bool = False) -> None:
        message = ChangeNode(NodeId(node), state, self._cluster.next_request(), accept_loss)
        await self._control(message, timeout)

    # --- credentials

    async def create_credential(
        self,
        name: str,
        role: str,
        path: str | os.PathLike[str],
        *,
        hosts: Sequence[str] = (),
        timeout: Limit = OPERATION_SECONDS,
    ) -> CredentialView:
        """Make a key for a client, list it with `role` (read, edit, write or admin), and write its bundle to
        `path`, for this user's eyes only. The store's own credential must hold the authority's key: the
        administrator's does. `hosts` are the names and addresses of an NBD door that is to show it.

        The role `join` lets one machine join the cluster within an hour, and nothing else."""
        from blockstore.client import credentials  # slow to import, and rarely needed

        if isinstance(hosts, str):
            raise InvalidRequest(f"Name hosts in a list: [{hosts!r}].")
        ready = self._ready
        own, file_path = ready.credentials, os.fspath(path)
        if own is None:
            raise InvalidRequest(
                "This store runs without credentials, so there are none to make; it can have access keys "
                "(`--s3`)."
            )
        of_node = ""
        if role != "join":
            fingerprint = await ready.offload(lambda: credentials.make(own, name, role, file_path, hosts))
        elif hosts:
            raise InvalidRequest("A credential with the role join is for no door, and names no hosts.")
        else:
            fingerprint, of_node = await ready.offload(
                lambda: credentials.make_for_joining(own, name, file_path)
            )
        message = CreateCredential(name, role, fingerprint, self._cluster.next_request(), of_node)
        try:
            if role in ("edit", "join"):  # an older node would say that there is no such role
                await access_keys.ask_upgraded(self._cluster, message, timeout)
            else:
                await self._control(message, timeout)
        except BaseException:
            os.unlink(file_path)
            raise
        return CredentialView(name, role, fingerprint, False)

    async def create_access_key(
        self, name: str, role: str, *, buckets: Iterable[str] = (), timeout: Limit = OPERATION_SECONDS
    ) -> AccessKey:
        """Make a key for S3 clients with `role` (read, edit, write or admin). With `buckets` it opens only
        those, which need not exist yet. It is listed and revoked like any credential. AlreadyExists;
        InvalidRequest for `edit` and for `buckets` while a node runs an older release."""
        return await access_keys.create_access_key(self._cluster, name, role, buckets, timeout)

    async def access_key(self, name: str, *, timeout: Limit = OPERATION_SECONDS) -> AccessKey:
        """Fetch an access key with its secret, as a gateway does to check signatures. NotFound unless a valid
        access key has the name; PermissionDenied when its role is above that of this store's credential."""
        return await access_keys.fetch_access_key(self._cluster, name, timeout)

    async def credentials(self, *, timeout: Limit = OPERATION_SECONDS) -> list[CredentialView]:
        """Every key that control knows, access keys and revoked ones too."""
        return access_keys.with_plain_roles((await self._control(ListCredentials(), timeout)).credentials)

    async def revoke_credential(self, name: str, *, timeout: Limit = OPERATION_SECONDS) -> None:
        """Refuse a credential from now on, and close its connections. Gateways refuse an access key within a
        minute. NotFound."""
        await self._control(RevokeCredential(name, self._cluster.next_request()), timeout)

    # --- inside

    @property
    def _ready(self) -> Opened:
        if self._opened is None:
            raise InvalidRequest("This store is not open; use it inside its `with` block.")
        return self._opened

    @property
    def _cluster(self) -> ClusterSession:
        return self._ready.cluster

    def _creation(
        self, name: str, kind: str, policy: str | None, durability: str | None, exist_ok: bool
    ) -> CreateVolume:
        target = 0 if durability is None else parse_target(durability)
        request = self._cluster.next_request()
        return CreateVolume(name, kind, policy or "", exist_ok, request, target, prefer_zones=True)

    def session(self, name: str, kind: str = KIND, volume: VolumeId = BY_NAME) -> VolumeSession:
        """The one session with a volume; without its id, with the last that was known to have the name."""
        return self._ready.volumes.of(name, kind, volume)

    def cluster_session(self) -> ClusterSession:
        """For a door, which asks control about its own clients."""
        return self._cluster

    def bucket_of(self, view: VolumeView) -> Bucket:
        """The bucket that control described so."""
        session = self.session(view.name, KIND, view.volume)
        return Bucket(session, view, self._ready.offload, self._ready.wall)

    def tree_of(
        self, view: VolumeView, names: TreeNames | None = None, record: SnapshotRecord | None = None
    ) -> FileTree:
        """The file tree that control described so; `names` are what the program knows of it."""
        return FileTree(self.session(view.name, tree.KIND, view.volume), view, names, record)

    def device_of(self, view: VolumeView, size: int, writer: Writer | None) -> BlockDevice:
        """The block device that control described so, open as it was opened."""
        return BlockDevice(self.session(view.name, block.KIND, view.volume), view, size, writer)

    async def _control(self, message: Request[M], timeout: Limit, wait: float = 0.0) -> M:
        check_fields(message)
        cluster = self._cluster
        return await cluster.control(message, cluster.caller.now() + seconds(timeout), wait)


def _own_zone() -> str:
    if zone := local_zone():
        return zone
    log.warning("schedule zone=%s why='the time zone of this machine has no name'", NAMELESS)
    return NAMELESS
