"""Control plane recovery from disks. Each test checks a claim of docs/design/recovery.md."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
from msgspec.structs import replace

from blockstore.codec.files import raft_file
from blockstore.codec.files.control_record import (
    DELETED,
    CloneBase,
    CloneRecord,
    JournalChunk,
    JournalFloorRecord,
    NodeRecord,
    VolumeRecord,
    decode_snapshot,
    encode_record,
    encode_snapshot,
)
from blockstore.codec.files.fence_file import LAST_EPOCH
from blockstore.codec.files.raft_messages import Members
from blockstore.codec.files.recovery_report import DiskRecoveryReport, NodeRecoveryReport, RecoveredNote
from blockstore.codec.messages import GUARD_LOCKED, ChangeExpiry
from blockstore.control.recovery import (
    EPOCHS_SKIPPED,
    IDS_SKIPPED,
    INDICES_SKIPPED,
    TERMS_SKIPPED,
    RecoveryResult,
    recover,
)
from blockstore.control.state.machine import ControlState
from blockstore.control.state.transaction_builder import TransactionBuilder
from blockstore.control.state.views import Views, floor_key
from blockstore.control.transactions import commands
from blockstore.control.transactions.expiry_records import change_record
from blockstore.errors import InvalidRequest, NotFound
from blockstore.ids import ChunkId, DiskId, NodeId, VolumeId
from tests.unit.control.cluster_state import ControlStateHarness, fingerprint
from tests.unit.mentions import mentions

PHOTOS = VolumeId(1)
DISKS = (DiskId(1), DiskId(2), DiskId(3))
NODES = (NodeId(1), NodeId(2), NodeId(3))


def cluster(*buckets: str) -> ControlStateHarness:
    source = ControlStateHarness(3)
    for name in buckets:
        source.create(name, "replicated(3)")
    return source


def copy_of(source: ControlStateHarness, index: int = 50) -> bytes:
    members = Members(NODES)
    return raft_file.encode_snapshot(
        raft_file.RaftSnapshot(index, 4, members, encode_snapshot(source.state.to_snapshot()))
    )


def nodes(
    copy: bytes, *, numbers: Sequence[int] = (1, 2, 3), has_control: bool = False
) -> list[NodeRecoveryReport]:
    """Return surveyed nodes, each with one empty disk of the same number."""
    return [
        NodeRecoveryReport(
            "c0ffee",
            NodeRecord(NodeId(n), 0, "127.0.0.1", 7000 + n, 8000 + n, "", "", b"", (), fingerprint(n)),
            (DiskRecoveryReport(DiskId(n), f"/disk-{n}", 1 << 30, (), ()),),
            has_control,
            copy,
            0.0,
            "here",
        )
        for n in numbers
    ]


def with_disk(surveyed: NodeRecoveryReport, **changes: object) -> NodeRecoveryReport:
    return replace(surveyed, disks=(replace(surveyed.disks[0], **changes),))


def chunk(number: int, epoch: int = 1, volume: int = PHOTOS) -> ChunkId:
    return ChunkId(VolumeId(volume), epoch, number)


def note(at: ChunkId, record: VolumeRecord, offset: int = 0, clone: bytes = b"") -> RecoveredNote:
    journal = (*record.journal, JournalChunk(at, DISKS, -1))
    return RecoveredNote(at, offset, encode_record(replace(record, journal=journal)), clone)


def recovered_views(recovered: RecoveryResult) -> Views:
    state = ControlState()
    state.restore(decode_snapshot(recovered.snapshot.data))
    return Views(state)


def record_of(source: ControlStateHarness | Views, name: str) -> VolumeRecord:
    surveyed = (source.views if isinstance(source, ControlStateHarness) else source).volume_by_name(name)
    assert surveyed is not None
    return surveyed


def test_newest_copy_wins_and_counters_jump_ahead() -> None:
    source = cluster("photos")
    old = copy_of(source, index=50)
    source.create("later")
    surveyed = nodes(old)
    surveyed[2] = replace(surveyed[2], copy=copy_of(source, index=51))
    recovered = recover(surveyed, NODES)
    views = recovered_views(recovered)
    assert [item.name for item in views.volumes()] == ["photos", "later"]
    assert (recovered.snapshot.index, recovered.snapshot.term) == (51 + INDICES_SKIPPED, 4 + TERMS_SKIPPED)
    assert recovered.snapshot.members == Members((NodeId(1),), (NodeId(2), NodeId(3)))
    assert views.revision > source.state.revision
    assert [views.next_id(kind) for kind in ("node", "disk", "volume")] == [
        4 + IDS_SKIPPED,
        4 + IDS_SKIPPED,
        3 + IDS_SKIPPED,
    ]
    assert [(item.owner, item.epoch) for item in views.volumes()] == [(0, 1 + EPOCHS_SKIPPED)] * 2
    assert len(views.credentials()) == len(source.views.credentials())
    assert not recovered.objections


def test_newest_note_defines_the_volume() -> None:
    source = cluster("photos")
    surveyed, record = nodes(copy_of(source)), record_of(source, "photos")
    surveyed[0] = with_disk(surveyed[0], notes=(note(chunk(2), replace(record, created=2.0), 70),))
    surveyed[1] = with_disk(surveyed[1], notes=(note(chunk(2), replace(record, created=3.0), 80),))
    surveyed[2] = with_disk(surveyed[2], notes=(note(chunk(1), replace(record, created=4.0), 90),))
    restored = record_of(recovered_views(recover(surveyed, NODES)), "photos")
    assert (restored.created, restored.journal) == (3.0, (JournalChunk(chunk(2), DISKS, -1),))


def test_guard_that_the_copy_lacks_is_taken_from_the_journal() -> None:
    source = cluster("photos")
    surveyed, noted = nodes(copy_of(source)), note(chunk(2), record_of(source, "photos"))
    surveyed[0] = with_disk(surveyed[0], notes=(replace(noted, guard=GUARD_LOCKED),))
    assert recovered_views(recover(surveyed, NODES)).guard(PHOTOS) == GUARD_LOCKED


def test_sealed_length_is_taken_from_the_copy() -> None:
    source = cluster("photos")
    record = record_of(source, "photos")
    noted = note(chunk(2), record)
    ended = replace(record, epoch=2, journal=(JournalChunk(chunk(2), DISKS, 700),))
    draft = TransactionBuilder(source.views)
    draft.put("volume/00000001", ended)
    source.apply(draft.finish(source.requests.next()))
    surveyed = nodes(copy_of(source))
    surveyed[0] = with_disk(surveyed[0], notes=(noted,))
    restored = record_of(recovered_views(recover(surveyed, NODES)), "photos")
    assert restored.journal == (JournalChunk(chunk(2), DISKS, 700),)
    assert restored.epoch == 2 + EPOCHS_SKIPPED


@pytest.mark.parametrize("is_deleted", [False, True])
def test_floor_is_kept_as_long_as_its_volume(is_deleted: bool) -> None:
    source = cluster("photos")
    builder = TransactionBuilder(source.views)
    builder.put(floor_key(PHOTOS), JournalFloorRecord(chunk(2), 700))
    source.apply(builder.finish(source.requests.next()))
    surveyed = nodes(copy_of(source))
    surveyed[0] = with_disk(surveyed[0], highest=((PHOTOS, LAST_EPOCH if is_deleted else 1),))
    assert recovered_views(recover(surveyed, NODES)).state.count("floor/") == (0 if is_deleted else 1)


def test_an_epoch_is_above_all_that_any_disk_has_seen() -> None:
    source = cluster("photos")
    surveyed = nodes(copy_of(source))
    surveyed[1] = with_disk(surveyed[1], highest=((PHOTOS, 77),))
    assert record_of(recovered_views(recover(surveyed, NODES)), "photos").epoch == 77 + EPOCHS_SKIPPED


def test_volume_is_recovered_from_journal_alone() -> None:
    source = cluster()
    surveyed = nodes(copy_of(source))
    source.create("new", "ec(2,1)")
    surveyed[2] = with_disk(surveyed[2], notes=(note(chunk(1), record_of(source, "new")),))
    views = recovered_views(recover(surveyed, NODES))
    assert record_of(views, "new").volume == PHOTOS
    assert views.policy("ec(2,1)") is not None
    assert views.policy("replicated(2)") is not None, "its journal's"


def test_expiry_rules_lose_their_confirmation() -> None:
    source = cluster("photos", "kept")
    for name in ("photos", "kept"):
        message = ChangeExpiry(record_of(source, name).volume, "confirm", source.requests.next(), b"digest")
        source.apply(change_record(source.views, message, 1.0))
    surveyed = nodes(copy_of(source))
    surveyed[1] = with_disk(surveyed[1], highest=((PHOTOS, LAST_EPOCH),))
    [record] = recovered_views(recover(surveyed, NODES)).expiries()
    assert (record.volume, record.digest, record.has_rules) == (record_of(source, "kept").volume, b"", True)


def test_deleted_volume_stays_deleted() -> None:
    source = cluster("photos", "kept")
    surveyed, record = nodes(copy_of(source)), record_of(source, "photos")
    surveyed[0] = with_disk(surveyed[0], notes=(note(chunk(1), record),))
    surveyed[1] = with_disk(surveyed[1], highest=((PHOTOS, LAST_EPOCH),))
    views = recovered_views(recover(surveyed, NODES))
    assert [item.name for item in views.volumes()] == ["kept"]
    assert views.volume_by_name("photos") is None
    assert views.deleted_volume(PHOTOS) is not None
    source.apply(commands.delete_volume(source.views, name="photos", request=source.requests.next()))
    surveyed = nodes(copy_of(source))
    surveyed[0] = with_disk(surveyed[0], notes=(note(chunk(1), record),))
    assert recovered_views(recover(surveyed, NODES)).volume(PHOTOS) is None


@pytest.mark.parametrize("is_copied", [True, False], ids=["copied", "noted"])
def test_deleted_parent_does_not_become_a_bucket(is_copied: bool) -> None:
    """Whichever of copy and note is older."""
    source = cluster("photos", "clone")
    before, record = copy_of(source), record_of(source, "photos")
    draft = TransactionBuilder(source.views)
    draft.put("clone/00000002", CloneRecord(VolumeId(2), "photos", "s", (CloneBase(PHOTOS, 9),)))
    source.apply(draft.finish(source.requests.next()))
    source.apply(commands.delete_volume(source.views, name="photos", request=source.requests.next()))
    left = source.views.volume(PHOTOS)
    assert left is not None
    surveyed = nodes(copy_of(source) if is_copied else before)
    surveyed[0] = with_disk(surveyed[0], notes=(note(chunk(1), record if is_copied else left),))
    views = recovered_views(recover(surveyed, NODES))
    assert views.volume_by_name("photos") is None
    assert record_of(views, "photos#1").kind == DELETED


def test_older_volume_with_same_name_is_deleted() -> None:
    source = cluster("photos")
    copy = copy_of(source)
    source.apply(commands.delete_volume(source.views, name="photos", request=source.requests.next()))
    source.create("photos", "replicated(3)")
    surveyed = nodes(copy)
    surveyed[0] = with_disk(surveyed[0], notes=(note(chunk(1, volume=2), record_of(source, "photos")),))
    views = recovered_views(recover(surveyed, NODES))
    assert record_of(views, "photos").volume == 2
    assert views.deleted_volume(PHOTOS) is not None


def test_clone_state_combines_copy_and_journal() -> None:
    source = cluster("photos", "clone")
    clone = CloneRecord(VolumeId(2), "photos", "s", (CloneBase(PHOTOS, 9),))
    noted = note(chunk(1, volume=2), record_of(source, "clone"), clone=encode_record(clone))
    surveyed = nodes(copy_of(source))  # in which it has become independent
    surveyed[0] = with_disk(surveyed[0], notes=(noted,))
    assert recovered_views(recover(surveyed, NODES)).clone(VolumeId(2)) is None
    surveyed = nodes(copy_of(cluster("photos")))  # which is from before it was made
    surveyed[0] = with_disk(surveyed[0], notes=(noted,))
    assert recovered_views(recover(surveyed, NODES)).clone(VolumeId(2)) == clone


def test_a_node_that_joined_since_is_taken_from_its_own_directory() -> None:
    source = cluster()
    surveyed = nodes(copy_of(source))
    surveyed += nodes(b"", numbers=(4,))
    recovered = recover(surveyed, NODES)
    views = recovered_views(recovered)
    node = views.node(NodeId(4))
    assert node is not None
    assert node.fingerprint == fingerprint(4)
    assert [disk.disk for disk in views.disks_of(NodeId(4))] == [4]
    assert NodeId(4) in recovered.snapshot.members.learners


# --- objections


def test_missing_disks_raise_objections() -> None:
    source = cluster("photos")
    copy = copy_of(source)
    surveyed = nodes(copy, numbers=(1, 2))
    texts = [item.text for item in recover(surveyed, NODES[:2]).objections]
    assert texts == [mentions("disk 3", "node 3")], "two of three copies are always here"
    texts = [item.text for item in recover(surveyed[:1], NODES[:1]).objections]
    assert texts[0] == mentions("nodes 2, 3", "control/"), "two of three voters"
    assert texts[1:3] == [mentions("disk 2", "node 2"), mentions("disk 3", "node 3")]
    assert texts[3] == mentions("'photos'", "latest writes")


def test_a_volume_whose_journal_lies_on_missing_disks_alone_waits_for_them() -> None:
    source = cluster("photos")
    surveyed = nodes(copy_of(source), numbers=(1,))
    journal = (JournalChunk(chunk(1), (DISKS[1], DISKS[2]), 70),)
    surveyed[0] = with_disk(
        surveyed[0], notes=(note(chunk(2), replace(record_of(source, "photos"), journal=journal)),)
    )
    texts = [item.text for item in recover(surveyed, NODES[:1]).objections]
    assert texts[-1] == mentions("bucket 'photos'", "disks 2, 3")


def test_recovery_objects_if_most_voters_have_state() -> None:
    copy = copy_of(cluster())
    surveyed = nodes(copy, has_control=True)
    surveyed[0] = replace(surveyed[0], has_control=False)
    (objection,) = recover(surveyed, NODES).objections
    assert objection.text == mentions("3 voters", "nodes 2, 3")
    assert not objection.is_final, "their directories can be set aside"
    (objection,) = recover(surveyed, NODES[:1]).objections
    assert objection.is_final, "they are on other machines"
    surveyed[1] = replace(surveyed[1], has_control=False)
    assert not recover(surveyed, NODES).objections, "one of three can decide nothing"


def test_running_nodes_count_as_having_state() -> None:
    surveyed = nodes(copy_of(cluster()), numbers=(1,))
    assert recover(surveyed, NODES[:1], answering=NODES[1:]).objections[0].is_final
    first = recover(surveyed, NODES[:1], answering=NODES[1:2]).objections[0]
    assert first.text == mentions("node 2", "running")
    assert not first.is_final


def test_inconsistent_input_is_refused() -> None:
    surveyed = nodes(copy_of(cluster()))
    with pytest.raises(InvalidRequest, match=r"Node 1\b.*twice"):
        recover([*surveyed, surveyed[0]], NODES)
    with pytest.raises(InvalidRequest, match="same cluster"):
        recover([surveyed[0], replace(surveyed[1], cluster="other")], NODES)
    with pytest.raises(NotFound, match="control plane"):
        recover(nodes(b""), NODES)


def test_a_disk_that_was_moved_is_recognised() -> None:
    surveyed = nodes(copy_of(cluster()))
    surveyed[1] = replace(surveyed[1], disks=(*surveyed[1].disks, *surveyed[2].disks))
    surveyed[2] = replace(surveyed[2], disks=())
    recovered = recover(surveyed, NODES)
    assert not recovered.objections
    assert mentions("disk 3 of node 3", "node 2", "/disk-3") in [item.text for item in recovered.statements]
