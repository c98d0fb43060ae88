"""Edge cases of control plane recovery: statements, clones, names and IDs."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from blockstore.codec.files.control_record import (
    CloneBase,
    CloneRecord,
    CredentialRecord,
    JournalChunk,
    encode_record,
)
from blockstore.codec.files.recovery_report import NodeRecoveryReport
from blockstore.control.recovery import IDS_SKIPPED, REVISIONS_SKIPPED, find_unscanned_nodes, recover
from blockstore.control.state.transaction_builder import TransactionBuilder
from blockstore.control.state.views import clone_key, credential_key
from blockstore.control.transactions import commands
from blockstore.control.transactions.decommission import remove_node
from blockstore.ids import NodeId, VolumeId
from tests.unit.control.cluster_state import ControlStateHarness, fingerprint
from tests.unit.control.test_recovery import (
    DISKS,
    NODES,
    PHOTOS,
    chunk,
    cluster,
    copy_of,
    nodes,
    note,
    record_of,
    recovered_views,
    with_disk,
)
from tests.unit.mentions import mentions


def texts(surveyed: list[NodeRecoveryReport]) -> dict[str, list[str]]:
    by_certainty: dict[str, list[str]] = {"known": [], "derived": [], "unknown": []}
    for statement in recover(surveyed, NODES).statements:
        by_certainty[statement.certainty].append(statement.text)
    return by_certainty


def put(source: ControlStateHarness, key: str, record: CloneRecord | CredentialRecord) -> None:
    draft = TransactionBuilder(source.views)
    draft.put(key, record)
    source.apply(draft.finish(source.requests.next()))


def test_statements_are_grouped_by_certainty() -> None:
    source = cluster("photos", "quiet")
    put(source, credential_key("root"), CredentialRecord("root", "admin", fingerprint(50)))
    put(source, credential_key("gone"), CredentialRecord("gone", "read", fingerprint(51), revoked=True))
    surveyed = nodes(copy_of(source))
    older = nodes(copy_of(cluster(), index=40))[1]
    surveyed[1] = replace(older, copied=99_999.0, copy_where="there")
    surveyed[0] = with_disk(
        replace(surveyed[0], copied=3_600.0),
        notes=(note(chunk(1), record_of(source, "photos")),),
        damaged=("a journal ends in rot.",),
    )
    by_certainty = texts(surveyed)
    revision = source.views.revision
    assert by_certainty["known"] == [
        mentions(f"revision {revision}", "1970-01-01 01:00:00 UTC", "here"),
        mentions("test", "nodes 1, 2, 3", "root"),
        mentions("bucket 'quiet'", "copy"),
    ]
    assert by_certainty["derived"] == [mentions("bucket 'photos'", "checkpoint")]
    assert by_certainty["unknown"][0] == mentions("disk 1", "a journal ends in rot.")
    assert recovered_views(recover(surveyed, NODES)).revision == revision + REVISIONS_SKIPPED


def test_removed_node_stays_removed() -> None:
    source = cluster()
    source.apply(remove_node(source.views, node=NodeId(2), request=source.requests.next()))
    views = recovered_views(recover(nodes(copy_of(source)), NODES))
    assert [node.node for node in views.nodes()] == [1, 3]
    assert [disk.disk for disk in views.disks()] == [1, 3]
    assert mentions("node 2", "removed") in texts(nodes(copy_of(source)))["known"]


def test_nodes_that_were_not_given_are_named() -> None:
    copy = copy_of(cluster())
    assert [node.node for node in find_unscanned_nodes(nodes(copy, numbers=(2,)))] == [1, 3]
    assert find_unscanned_nodes(nodes(copy)) == ()


def test_no_id_is_given_out_twice() -> None:
    source = cluster("photos")
    surveyed = nodes(copy_of(source)) + nodes(b"", numbers=(9,))
    views = recovered_views(recover(surveyed, NODES))
    assert [views.next_id(kind) for kind in ("node", "disk", "volume")] == [
        10 + IDS_SKIPPED, 10 + IDS_SKIPPED, 2 + IDS_SKIPPED,
    ]  # fmt: skip


def test_clone_flattened_after_copy_is_independent() -> None:
    source = cluster("photos", "clone")
    clone = CloneRecord(VolumeId(2), "photos", "s", (CloneBase(PHOTOS, 9),))
    put(source, clone_key(VolumeId(2)), clone)
    surveyed = nodes(copy_of(source))
    assert recovered_views(recover(surveyed, NODES)).clone(VolumeId(2)) == clone, "no journal says otherwise"
    for noted, is_clone in ((encode_record(clone), True), (b"", False)):
        surveyed[0] = with_disk(
            surveyed[0], notes=(note(chunk(1, volume=2), record_of(source, "clone"), clone=noted),)
        )
        assert (recovered_views(recover(surveyed, NODES)).clone(VolumeId(2)) is not None) == is_clone


def test_a_copy_that_knows_a_later_journal_chunk_is_newer_than_a_note() -> None:
    source = cluster("photos")
    record = record_of(source, "photos")
    later = replace(record, created=9.0, journal=(JournalChunk(chunk(3), DISKS, -1),))
    draft = TransactionBuilder(source.views)
    draft.put("volume/00000001", later)
    source.apply(draft.finish(source.requests.next()))
    surveyed = nodes(copy_of(source))
    surveyed[0] = with_disk(surveyed[0], notes=(note(chunk(2), record),))
    recovered = record_of(recovered_views(recover(surveyed, NODES)), "photos")
    assert (recovered.created, recovered.journal) == (9.0, later.journal)


def test_a_recovered_volume_has_no_owner_and_a_free_name_can_be_taken() -> None:
    source = cluster("photos")
    views = recovered_views(recover(nodes(copy_of(source)), NODES))
    assert record_of(views, "photos").owner == 0
    again = commands.create_volume(
        views, set(NODES), name="new", kind="bucket", policy="", exist_ok=False, created=1.0,
        request=source.requests.next(),
    )  # fmt: skip
    assert again is not None
    views.state.apply(again)
    assert record_of(views, "new").volume == 2 + IDS_SKIPPED


@pytest.mark.parametrize(("given", "is_known"), [((1, 2, 3), True), ((1, 2), True), ((1,), False)])
def test_writes_are_in_doubt_without_majority_of_disks(given: tuple[int, ...], is_known: bool) -> None:
    surveyed = nodes(copy_of(cluster("photos")), numbers=given)
    objections = [statement.text for statement in recover(surveyed, NODES).objections]
    assert any("latest writes" in text for text in objections) != is_known
    missing = [mentions(f"disk {disk}", f"node {disk}") for disk in (2, 3) if disk not in given]
    assert [text for text in objections if text == mentions("given")] == missing
