"""The comparison of a sole voter's log with its data disks, before the node acts on the log.

`control/lost_commits.py` makes the decisions. The functions here block. They use the fences and fragment
lists that are already in memory, and read journal fragments only where those leave a doubt.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import takewhile

from blockstore.codec.files.control_record import VolumeRecord
from blockstore.codec.files.raft_file import RaftSnapshot
from blockstore.consensus.raft_log import StoredLog, read_log
from blockstore.control.bootstrap import bootstrap_from_copy
from blockstore.control.lost_commits import (
    CommitEvidence,
    LoggedState,
    find_lost_commit,
    last_journal_chunk,
    list_required_fragments,
    may_be_abandoned,
    may_have_switched_chunks,
    replay_if_alone,
)
from blockstore.control.member_list import read_members
from blockstore.control.recovery import INDICES_SKIPPED
from blockstore.control.state.views import Views
from blockstore.daemon.setup.metadata_copies import advise_sole_voter, read_copy
from blockstore.errors import (
    BlockStoreError,
    ControlLost,
    Corrupt,
    FileRefused,
    KeyRefused,
    NotAStore,
    UnknownFormat,
)
from blockstore.ids import ChunkId, DiskId, NodeId
from blockstore.node.disk.fragment_store import FragmentStore
from blockstore.node.disk.slots_driver import FOLDER, list_slots
from blockstore.node.disk.survey import survey_journal_fragment
from blockstore.runtime.interfaces import DiskIo

log = logging.getLogger("blockstore.daemon")

_SUPERSEDED = (
    "this disk is out of date, because the store was used without it and the other disks now have newer "
    "data. To keep the newer data, pass an empty directory instead of this one"
)


def check_log(
    control_disk: DiskIo, me: NodeId, disks: Mapping[DiskId, DiskIo], stores: Mapping[DiskId, FragmentStore]
) -> tuple[int, int] | None:
    """Treat a sole voter's log like a missing one if it has provably lost commits.

    A disk that is not in `stores` contributes only its copy of the metadata.

    Returns:
        If there are other voters, the index and term of the newest copy, which their leader must have.

    Raises:
        ControlLost: The log has lost commits, and no other voter has them. Nothing was changed.
        Corrupt: The log is damaged, or all fragment files of the store are missing. Nothing was changed.
        NotAStore: The metadata was rebuilt from the other disks while this `control/` was missing.
    """
    stored = read_log(control_disk)
    logged = None if stored is None else replay_if_alone(me, stored.snapshot, stored.entries)
    if stored is None or logged is None:
        return _read_copied_commit(disks)
    directory, copy = os.path.dirname(control_disk.path), _read_newest_copy(disks)
    if copy is not None and len(disks) > 1 and copy.index > logged.index + INDICES_SKIPPED // 2:
        raise NotAStore(directory, _SUPERSEDED)
    if copy is not None and copy.index > logged.index and copy.members.voters != (me,):
        bootstrap_from_copy(control_disk, me, copy)
        log.warning(
            "control_lost node=%d: The log is outdated. Fetching the state from the other voters.", me
        )
        return None
    _check_not_damaged(control_disk, stored)
    _check_not_emptied(logged.views, disks, stores)
    evidence = CommitEvidence(
        0 if copy is None else copy.index,
        read_members_revision(control_disk),
        [store.all_highest() for store in stores.values()],
        [note for record in logged.views.volumes() for note in _read_notes(record, disks, stores)],
    )
    if why := find_lost_commit(logged, evidence):
        error = ControlLost(control_disk.path, why)
        error.next_step = advise_sole_voter(control_disk)
        raise error
    return None


def _check_not_damaged(control_disk: DiskIo, stored: StoredLog) -> None:
    """Refuse a damaged log here, because a second read might succeed and would go unchecked."""
    if stored.damage:
        error = (
            ControlLost(control_disk.path, stored.damage)
            if stored.is_truncated
            else Corrupt("The control plane log", stored.damage)
        )
        error.next_step = advise_sole_voter(control_disk)
        raise error


def _check_not_emptied(
    views: Views, disks: Mapping[DiskId, DiskIo], stores: Mapping[DiskId, FragmentStore]
) -> None:
    """Refuse a store whose fragment files have all been deleted. Its volumes could appear to be empty."""
    if len(stores) < len(views.disks()) or not any(volume.journal for volume in views.volumes()):
        return
    is_used = any(store.all_highest() for store in stores.values())
    if is_used and not any(stores[disk].inventory.by_chunk or list_slots(disks[disk]) for disk in stores):
        error = Corrupt(f"The store on {disks[min(stores)].path}", f"all files in {FOLDER}/ are missing")
        error.next_step = "Put those files back, or restore the store from a backup."
        raise error


def read_logged_state(control_disk: DiskIo, me: NodeId) -> LoggedState | None:
    """Return the state at the end of the log, or None if there is no log or `me` is not its only voter."""
    stored = read_log(control_disk)
    return None if stored is None else replay_if_alone(me, stored.snapshot, stored.entries)


def read_members_revision(control_disk: DiskIo) -> int:
    """Return the revision of the saved member list, or 0 if it is missing or damaged."""
    try:
        members = read_members(control_disk)
    except Corrupt:
        return 0
    return 0 if members is None else members.revision


def _read_copied_commit(disks: Mapping[DiskId, DiskIo]) -> tuple[int, int] | None:
    try:
        copy = _read_newest_copy(disks)
    except UnknownFormat:  # A damaged version field must not stop a node whose log is intact.
        return None
    return None if copy is None else (copy.index, copy.term)


def _read_newest_copy(disks: Mapping[DiskId, DiskIo]) -> RaftSnapshot | None:
    copies = list[RaftSnapshot | None]()
    for disk in disks.values():
        with suppress(FileRefused, KeyRefused):  # The next change rewrites it.
            copies.append(read_copy(disk))
    return max(filter(None, copies), key=lambda copy: copy.index, default=None)


def _read_notes(
    record: VolumeRecord, disks: Mapping[DiskId, DiskIo], stores: Mapping[DiskId, FragmentStore]
) -> Iterator[VolumeRecord]:
    """Yield the notes that may be newer than the volume's record."""
    last = last_journal_chunk(record)
    unsealed_on = [disk for disk, store in stores.items() if last in store.inventory.open]
    if may_have_switched_chunks(record, unsealed_on):
        for chunk in _find_later_chunks(record, stores):
            notes, n_batches = _read_chunk(chunk, disks, stores)
            yield from (note for note in notes if not may_be_abandoned(record, note, n_batches))
            if notes:
                break
    required = list_required_fragments(record)
    if any(disk in stores and chunk not in stores[disk].inventory.by_chunk for disk, chunk in required):
        yield from _read_chunk(last, disks, stores)[0]


def _find_later_chunks(record: VolumeRecord, stores: Mapping[DiskId, FragmentStore]) -> Sequence[ChunkId]:
    """Return the replicated chunks that the current owner opened after the journal's last, newest first."""
    after = max(last_journal_chunk(record), ChunkId(record.volume, record.epoch, 0))
    chunks = {
        fragment.chunk
        for store in stores.values()
        for fragment in takewhile(
            lambda fragment: fragment.chunk[:2] == after[:2], store.inventory.fragments_after(after)
        )
        if fragment.header.k == 1
    }
    return sorted(chunks, reverse=True)


def _read_chunk(
    chunk: ChunkId, disks: Mapping[DiskId, DiskIo], stores: Mapping[DiskId, FragmentStore]
) -> tuple[list[VolumeRecord], dict[DiskId, int]]:
    """Return the newest note of each fragment and each disk's number of batches.

    A chunk that is not part of a journal costs one read of a batch header.
    """
    notes, n_batches = list[VolumeRecord](), dict.fromkeys(stores, 0)
    fragments = {
        disk: fragment for disk, store in stores.items() if (fragment := store.inventory.by_chunk.get(chunk))
    }
    for disk in sorted(fragments, key=lambda disk: fragments[disk].durable, reverse=True):
        try:
            n_batches[disk], note = survey_journal_fragment(disks[disk], fragments[disk].header)
        except BlockStoreError:
            continue  # An unreadable fragment proves nothing.
        if not any(n_batches.values()):
            break
        notes += [] if note is None else [note]
    return notes, n_batches
