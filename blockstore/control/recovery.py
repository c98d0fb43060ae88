"""Disaster recovery: rebuilds the control plane state from the data disks.

The newest copy of the state is updated with newer evidence: notes in volume journals, fences, and the
directories of nodes that joined later. docs/design/recovery.md explains why these can be trusted. Every
counter skips more values than can have been issued since the copy was written. No ID or chunk is therefore
reused, and a node that returns with the old state is behind. This module performs no I/O.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from datetime import UTC, datetime
from typing import Literal

import msgspec
from msgspec.structs import replace

from blockstore.codec.files import raft_file
from blockstore.codec.files.control_record import (
    DELETED,
    BucketSettingRecord,
    CloneRecord,
    ControlRecord,
    CounterRecord,
    DeletedVolumeRecord,
    DiskRecord,
    ExpiryRecord,
    GuardRecord,
    JournalChunk,
    MirrorRecord,
    NameRecord,
    NodeRecord,
    SnapshotContent,
    SnapshotItem,
    VolumeRecord,
    decode_record,
    decode_snapshot,
    encode_record,
    encode_snapshot,
)
from blockstore.codec.files.fence_file import LAST_EPOCH
from blockstore.codec.files.raft_messages import Members
from blockstore.codec.files.recovery_report import NodeRecoveryReport, RecoveredNote
from blockstore.codec.files.run_file import decode_root
from blockstore.consensus.membership import quorum_size
from blockstore.control.state.group_table import build_table
from blockstore.control.state.machine import ControlState
from blockstore.control.state.views import (
    Views,
    bucket_setting_key,
    clone_key,
    counter_key,
    deleted_key,
    disk_key,
    expiry_key,
    floor_key,
    guard_key,
    mirror_key,
    name_key,
    node_key,
    policy_key,
    volume_key,
)
from blockstore.control.transactions.deleted_parents import is_deleted_parent
from blockstore.errors import BlockStoreError, InvalidRequest, NotFound, kind_words
from blockstore.ids import DiskId, NodeId, VolumeId
from blockstore.placement.policy import Policy, describe_class

EPOCHS_SKIPPED = 1_000
"""Margin for takeovers that only a missing disk has seen. Each takes at least a second."""
IDS_SKIPPED = 100
"""Margin for volumes, nodes and disks created in the last second or so, which no copy includes."""
REVISIONS_SKIPPED = 1_000_000
INDICES_SKIPPED = 1_000_000
"""Margin for Raft log indexes. It exceeds an hour of commits at the sync rate of any disk."""
TERMS_SKIPPED = 1_000
"""Margin for elections since the last entry of the copy."""

Certainty = Literal["known", "derived", "unknown"]


class RecoveryStatement(msgspec.Struct, frozen=True):
    certainty: Certainty
    text: str


class RecoveryObjection(msgspec.Struct, frozen=True):
    """A reason not to proceed with recovery. If `is_final` is set, the operator cannot override it."""

    text: str
    is_final: bool = False


class RecoveryResult(msgspec.Struct, frozen=True):
    """The result of recovery. `snapshot` starts a new Raft log whose only voter is the first node found."""

    snapshot: raft_file.RaftSnapshot
    statements: tuple[RecoveryStatement, ...]
    objections: tuple[RecoveryObjection, ...]


def recover(
    scanned: Sequence[NodeRecoveryReport], here: Collection[NodeId], answering: Collection[NodeId] = ()
) -> RecoveryResult:
    """Rebuild the control plane state from the scanned node directories.

    `here` lists the nodes whose directories can be modified now, and `answering` those that are running.

    Raises:
        InvalidRequest: The directories do not belong together.
        NotFound: None of them has a copy of the state.
    """
    _check(scanned)
    newest, source = _newest_copy(scanned)
    builder = _StateBuilder(scanned, decode_snapshot(newest.data))
    when = datetime.fromtimestamp(source.copied, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
    builder.report(
        "known",
        f"The newest copy of the control plane state is {source.copy_where} (revision "
        f"{builder.previous.revision}, written {when}).",
    )
    builder.report_cluster()
    builder.add_nodes()
    builder.correct_classes()
    missing = builder.report_missing_disks()
    builder.correct_volumes(missing)
    builder.skip_ids()
    me, nodes = scanned[0].node.node, builder.nodes()
    members = Members((me,), tuple(sorted(nodes - {me})))
    snapshot = raft_file.RaftSnapshot(
        newest.index + INDICES_SKIPPED, newest.term + TERMS_SKIPPED, members, builder.finish()
    )
    objections = (*_check_surviving_voters(newest.members, scanned, here, answering), *builder.objections)
    return RecoveryResult(snapshot, tuple(builder.statements), objections)


def find_unscanned_nodes(scanned: Sequence[NodeRecoveryReport]) -> tuple[NodeRecord, ...]:
    """Return the nodes that the newest copy lists but whose directories were not scanned."""
    scanned_ids = {scan.node.node for scan in scanned}
    state = ControlState()
    state.restore(decode_snapshot(_newest_copy(scanned)[0].data))
    return tuple(record for record in Views(state).nodes() if record.node not in scanned_ids)


def _newest_copy(scanned: Sequence[NodeRecoveryReport]) -> tuple[raft_file.RaftSnapshot, NodeRecoveryReport]:
    """Return the newest copy of the control plane state and the node report that holds it."""
    copies = [(raft_file.decode_snapshot(scan.copy), scan) for scan in scanned if scan.copy]
    if not copies:
        raise NotFound("copy of the control plane state on these disks")
    return max(copies, key=lambda copy: copy[0].index)


def _check(scanned: Sequence[NodeRecoveryReport]) -> None:
    """Reject reports that are not from exactly one cluster, or that repeat a node or disk."""
    if len({scan.cluster for scan in scanned}) != 1:
        raise InvalidRequest(
            "Pass at least one node directory. All directories must belong to the same cluster."
        )
    nodes = Counter(f"Node {scan.node.node}" for scan in scanned)
    disks = Counter(f"Disk {disk.disk}" for scan in scanned for disk in scan.disks)
    for label, n_times in (nodes + disks).items():
        if n_times > 1:
            raise InvalidRequest(f"{label} was given twice. Pass only the directory that was in use.")


def _check_surviving_voters(
    members: Members,
    scanned: Sequence[NodeRecoveryReport],
    here: Collection[NodeId],
    answering: Collection[NodeId],
) -> Iterable[RecoveryObjection]:
    """Yield objections if enough voters are, or may be, intact to elect a leader from the old state."""
    voters, needed = frozenset(members.voters), quorum_size(len(members.voters))
    intact = voters & {scan.node.node for scan in scanned if scan.has_control} | voters & set(answering)
    remote = intact - set(here)  # their state cannot be set aside from this machine
    silent = voters - {scan.node.node for scan in scanned} - set(answering)
    if len(intact) >= needed:
        text = (
            f"The control plane state is not lost: it is intact on {_format_ids('node', intact)}, out of "
            f"{len(voters)} voters. Start the voters instead."
        )
        if len(remote) < needed:
            yield RecoveryObjection(text)
        else:
            yield RecoveryObjection(
                f"{text} Recovery cannot override them, because their `control/` directories are not "
                "accessible from this machine.",
                is_final=True,
            )
    elif answering:
        yield RecoveryObjection(
            f"A daemon is still running on {_format_ids('node', answering)}. Stop it and pass its directory "
            "too."
        )
    if len(intact) < needed <= len(remote | silent):
        yield RecoveryObjection(
            f"{_format_ids('Node', silent)} may still have the old control plane state and could elect a "
            "leader from it. Remove the `control/` directory there before you start any node."
        )


class _StateBuilder:
    """The control plane state while it is being rebuilt."""

    def __init__(self, scanned: Sequence[NodeRecoveryReport], old: SnapshotContent) -> None:
        self.scans, self.previous = scanned, old
        self.statements: list[RecoveryStatement] = []
        self.objections: list[RecoveryObjection] = []
        state = ControlState()
        state.restore(old)
        self._copy = Views(state)
        self._items = {item.key: item.value for item in old.items}

    def report(self, certainty: Certainty, text: str) -> None:
        """Add a statement with its certainty to the recovery report."""
        self.statements.append(RecoveryStatement(certainty, text))

    def _put(self, key: str, record: ControlRecord) -> None:
        """Set a record in the state that is being rebuilt."""
        self._items[key] = encode_record(record)

    def _all[R: ControlRecord](self, prefix: str, kind: type[R]) -> list[R]:
        """Decode all records of the rebuilt state whose keys start with `prefix`."""
        return [
            decode_record(value, kind, key) for key, value in self._items.items() if key.startswith(prefix)
        ]

    # --- nodes and disks

    def nodes(self) -> frozenset[NodeId]:
        """Return the IDs of the nodes in the rebuilt state."""
        return frozenset(NodeId(int(key.partition("/")[2])) for key in self._items if key.startswith("node/"))

    def report_cluster(self) -> None:
        """Add a statement with the cluster's name, nodes and unrevoked credentials to the report."""
        copy = self._copy
        nodes = _format_ids("node", (node.node for node in copy.nodes()))
        credentials = (
            ", ".join(credential.name for credential in copy.credentials() if not credential.revoked)
            or "none"
        )
        self.report("known", f"Cluster {copy.cluster().name}: {nodes}. Credentials: {credentials}.")

    def add_nodes(self) -> None:
        """Add the nodes that joined after the copy was written.

        An unlisted node with an older ID was removed.
        """
        copy = self._copy
        for scan in self.scans:
            node = scan.node.node
            if copy.node(node) is not None:
                continue
            if node < copy.next_id("node"):
                self.report("known", f"Node {node} was removed from the cluster earlier and is not restored.")
                continue
            self._put(node_key(node), scan.node)
            for disk in scan.disks:
                self._put(
                    disk_key(disk.disk),
                    DiskRecord(disk.disk, node, disk.capacity, disk_class=disk.disk_class),
                )
            self.report(
                "derived",
                f"Node {node} joined after the copy was written. It is recovered from its own directory.",
            )

    def correct_classes(self) -> None:
        """Take a disk's class from its superblock if it was changed after the copy was written."""
        for disk in (disk for scan in self.scans for disk in scan.disks):
            record = self._copy.disk(disk.disk)
            if record is None or disk.class_revision <= self.previous.revision:
                continue
            self._put(disk_key(disk.disk), replace(record, disk_class=disk.disk_class))
            self.report(
                "derived",
                f"Disk {disk.disk} became a disk {describe_class(disk.disk_class)} after the copy was "
                "written.",
            )

    def report_missing_disks(self) -> frozenset[DiskId]:
        """Report and return the disks that the copy lists but that were not scanned."""
        locations = {disk.disk: (scan.node.node, disk.where) for scan in self.scans for disk in scan.disks}
        missing: dict[NodeId, list[DiskId]] = {}
        for disk in self._copy.disks():
            if disk.disk not in locations:
                missing.setdefault(disk.node, []).append(disk.disk)
            elif locations[disk.disk][0] != disk.node:
                node, path = locations[disk.disk]
                self.report(
                    "known",
                    f"Disk {disk.disk} of node {disk.node} was found in {path} on node {node}. Recovery "
                    "reads it there. Move it back to its own node to use it again.",
                )
        for node, disks in missing.items():
            self.objections.append(
                RecoveryObjection(
                    f"The given directories do not include {_format_ids('disk', disks)} of node {node}."
                )
            )
        return frozenset(disk for disks in missing.values() for disk in disks)

    # --- volumes

    def correct_volumes(self, missing: frozenset[DiskId]) -> None:
        """Reconcile the copied volume records with the epochs and notes found on the disks."""
        highest: dict[VolumeId, int] = {}
        notes: dict[VolumeId, RecoveredNote] = {}
        for disk in (disk for entry in self.scans for disk in entry.disks):
            for damage in disk.damaged:
                self.report("unknown", f"Some data on disk {disk.disk} could not be read: {damage}")
            for volume, epoch in disk.highest:
                highest[volume] = max(epoch, highest.get(volume, 0))
            for note in disk.notes:
                latest = notes.get(note.chunk.volume)
                if latest is None or (note.chunk, note.offset) > (latest.chunk, latest.offset):
                    notes[note.chunk.volume] = note
        copied = {record.volume: record for record in self._copy.volumes()}
        for volume in sorted(copied.keys() | notes.keys() | highest.keys()):
            if self._copy.deleted_volume(volume) is not None:
                continue
            newest, record = notes.get(volume), copied.get(volume)
            noted = None if newest is None else decode_record(newest.volume, VolumeRecord, volume_key(volume))
            if highest.get(volume) == LAST_EPOCH:
                self._delete(
                    volume, record or noted, "every disk that knows the volume has marked it as deleted"
                )
            elif record is not None or noted is not None:
                self._keep_volume(
                    _newer(record, noted, newest), record, newest, highest.get(volume, 0), missing
                )
        for text in sorted({entry.policy for entry in self._all("volume/", VolumeRecord)}):
            self._build_tables(text)
        self._drop_settings_of_deleted_buckets()
        self._suspend_expiry_rules()
        self._reset_mirrors()

    def _drop_settings_of_deleted_buckets(self) -> None:
        buckets = {record.volume for record in self._all("volume/", VolumeRecord) if record.kind == "bucket"}
        for setting in self._all("setting/", BucketSettingRecord):
            if setting.volume not in buckets:
                del self._items[bucket_setting_key(setting.volume, setting.name)]
        for guard in self._all("guard/", GuardRecord):
            if guard.volume not in buckets:
                del self._items[guard_key(guard.volume)]

    def _suspend_expiry_rules(self) -> None:
        """Withdraw every confirmation, because the copy may predate a suspension or a change of the rules."""
        names = {
            volume.volume: volume.name
            for volume in self._all("volume/", VolumeRecord)
            if volume.kind in ("bucket", "tree")
        }
        for record in self._all("expiry/", ExpiryRecord):
            if record.volume not in names:
                del self._items[expiry_key(record.volume)]
            elif record.has_rules:
                self._put(expiry_key(record.volume), replace(record, digest=b"", last_run=None))
                name = names[record.volume]
                self.report(
                    "known",
                    f"The expiry rules of bucket {name!r} are disabled until you confirm them with "
                    f"`blockstore bucket rules {name} --confirm`.",
                )

    def _reset_mirrors(self) -> None:
        """Keep the mirrors of existing volumes, without their outdated reports. Roles are in the volumes."""
        volumes = self._all("volume/", VolumeRecord)
        names = {volume.volume: volume.name for volume in volumes if volume.kind != DELETED}
        for record in self._all("mirror/", MirrorRecord):
            if record.volume not in names:
                del self._items[mirror_key(record.volume)]
                continue
            self._put(mirror_key(record.volume), replace(record, report=None))
            name = names[record.volume]
            self.report(
                "known",
                f"Volume {name!r} is mirrored with peer {record.peer!r}. If that mirror had been removed, "
                f"run `blockstore mirror remove {name}` again.",
            )

    def _delete(self, volume: VolumeId, record: VolumeRecord | None, why: str) -> None:
        """Mark a volume as deleted in the rebuilt state and report the reason."""
        name = "" if record is None else record.name
        for key in (volume_key(volume), clone_key(volume), floor_key(volume)):
            self._items.pop(key, None)
        if self._named(name) == volume:
            del self._items[name_key(name)]
        self._put(deleted_key(volume), DeletedVolumeRecord(volume, name))
        self.report("derived", f"Volume {volume} {name!r} was deleted after the copy was written: {why}.")

    def _named(self, name: str) -> VolumeId | None:
        """Return the ID of the volume with this name in the rebuilt state, or None."""
        value = self._items.get(name_key(name))
        return None if value is None else decode_record(value, NameRecord, name_key(name)).volume

    def _keep_volume(
        self,
        record: VolumeRecord,
        copied: VolumeRecord | None,
        note: RecoveredNote | None,
        highest: int,
        missing: frozenset[DiskId],
    ) -> None:
        """Add a volume to the rebuilt state with a higher epoch and no owner, and report it."""
        volume = record.volume
        if copied is not None and is_deleted_parent(copied):  # a deleted parent volume stays deleted
            record = replace(record, name=copied.name, kind=copied.kind)
        elif copied is not None and copied.name != record.name and self._named(copied.name) == volume:
            del self._items[name_key(copied.name)]  # deleted after the copy was written; clones still need it
        name = record.name
        before = self._named(name)
        # names are unique, and the volume with the higher ID is newer
        if before is not None and before != volume:
            self._delete(before, self._copy.volume(before), f"volume {volume} now has its name")
        epoch = max(record.epoch, highest, 0 if copied is None else copied.epoch) + EPOCHS_SKIPPED
        self._put(name_key(name), NameRecord(volume))
        self._put(volume_key(volume), replace(record, epoch=epoch, owner=NodeId(0)))
        self._restore_clone(volume, copied is not None, note)
        if note is not None and note.guard > self._copy.guard(volume):
            self._put(guard_key(volume), GuardRecord(volume, note.guard))
        label = f"{kind_words(record.kind).capitalize()} {name!r}"
        if copied is None:
            self.report(
                "derived",
                f"{label} was created after the copy was written. It is recovered from its journal.",
            )
        elif note is not None:
            self.report("derived", f"{label} is recovered with the checkpoint recorded in its journal.")
        else:
            self.report(
                "known",
                f"{label} is recovered from the copy, because none of the given disks has its journal.",
            )
        self._report_impact(label, record, missing)

    def _restore_clone(self, volume: VolumeId, is_copied: bool, note: RecoveredNote | None) -> None:
        """Update the clone record from the journal note. A volume is a clone only if all sources agree."""
        if note is None:
            return
        if not note.clone:
            self._items.pop(clone_key(volume), None)
        elif not is_copied:
            self._put(clone_key(volume), decode_record(note.clone, CloneRecord, clone_key(volume)))

    def _report_impact(self, label: str, record: VolumeRecord, missing: frozenset[DiskId]) -> None:
        """Report how the missing disks affect the volume."""
        needed = {part.chunk: (1, part.disks) for part in record.journal if part.length}
        if record.root is not None:
            placements = decode_root(record.root).placements.items()
            needed |= {chunk: (placement.k, placement.disks) for chunk, placement in placements}
        gone = missing | {0}
        lost = [disks for k, disks in needed.values() if sum(disk not in gone for disk in disks) < k]
        if lost:
            waits = {disk for disks in lost for disk in disks} & missing
            are = "is" if len(waits) == 1 else "are"
            text = f"{label} is unavailable until {_format_ids('disk', waits)} {are} back."
        elif len(missing) >= Policy.parse(record.policy).journal_policy().min_write:
            text = f"{label} may lose its latest writes, which may exist only on the missing disks."
        else:
            return
        self.report("unknown", text)
        self.objections.append(RecoveryObjection(text))

    def _build_tables(self, text: str) -> None:
        """Build the missing group tables of a policy that was first used after the copy was written."""
        for policy_text in (text, Policy.parse(text).journal_policy().text):
            if policy_key(policy_text) in self._items:
                continue
            state = ControlState()
            state.restore(self._content())
            try:
                self._put(policy_key(policy_text), build_table(Views(state), policy_text))
            except BlockStoreError as error:
                self.report(
                    "unknown", f"Cannot choose disks for new chunks of storage policy {policy_text}: {error}"
                )

    # --- the complete state

    def skip_ids(self) -> None:
        """Advance the node, disk and volume ID counters past IDs that lost changes may have used."""
        for counter in ("node", "disk", "volume"):
            used = [int(key.partition("/")[2]) for key in self._items if key.startswith(f"{counter}/")]
            if counter == "volume":  # A volume may have left nothing but a fence.
                used += [volume for scan in self.scans for disk in scan.disks for volume, _ in disk.highest]
            highest = max(self._copy.next_id(counter), 1 + max(used, default=0))
            self._put(counter_key(counter), CounterRecord(highest + IDS_SKIPPED))
        self.report(
            "unknown",
            "Control plane changes made after the copy was written (usually about one second's worth) may "
            "be missing. Check recently created or revoked credentials, recently changed bucket policies "
            "and ACLs, and new volumes that were never written to.",
        )

    def _content(self) -> SnapshotContent:
        """Return the rebuilt state as snapshot content, with the revision skipped ahead."""
        revision = self.previous.revision + REVISIONS_SKIPPED
        numbers = {item.key: item.modified for item in self.previous.items if item.key.startswith("audit-")}
        items = tuple(  # The revision of an audit event is its number and gives the order.
            SnapshotItem(key, value, numbers.get(key, revision)) for key, value in sorted(self._items.items())
        )
        return SnapshotContent(revision, items, self.previous.requests)

    def finish(self) -> bytes:
        """Return the rebuilt state as an encoded snapshot."""
        return encode_snapshot(self._content())


def _newer(
    record: VolumeRecord | None, noted: VolumeRecord | None, note: RecoveredNote | None
) -> VolumeRecord:
    """Return the newer of a volume's record in the copy and its record in a journal note.

    The copy wins only if it names a journal chunk that has no note yet, because only chunks named by a note
    are ever dropped. Either source may know the final length of a chunk.
    """
    if record is None or noted is None or note is None:
        newer = record or noted
        assert newer is not None  # the caller passes at least one record
        return newer
    if record.journal and record.journal[-1].chunk > note.chunk:
        return record
    if record.epoch > noted.epoch:  # an owner that writes nothing leaves no note of a changed policy
        noted = replace(noted, policy=record.policy, target=record.target, policy_origin=record.policy_origin)
    ends = {part.chunk: part.length for part in record.journal}

    def with_end(part: JournalChunk) -> JournalChunk:
        return replace(part, length=ends.get(part.chunk, -1)) if part.length < 0 else part

    return replace(noted, journal=tuple(with_end(part) for part in noted.journal))


def _format_ids(noun: str, ids: Iterable[int]) -> str:
    """Format IDs as `disk 3` or `disks 3, 4`."""
    numbers = [str(number) for number in sorted(ids)]
    return f"{noun}{'s' if len(numbers) > 1 else ''} {', '.join(numbers)}"
