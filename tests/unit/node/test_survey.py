"""Surveying a disk for volume records after the control plane is lost."""

from __future__ import annotations

import pytest

from blockstore.codec.files.control_record import JournalChunk, VolumeRecord, decode_record, encode_record
from blockstore.codec.files.fence_file import LAST_EPOCH
from blockstore.codec.files.journal_record import (
    ControlCopyRecord,
    EpochRecord,
    JournalRecord,
    build_batch,
    encode_header,
)
from blockstore.errors import NotAStore
from blockstore.ids import ChunkId, NodeId, VolumeId
from blockstore.node.disk.survey import survey_disk
from tests.unit.node.disks import CLUSTER, DISK, VOLUME, DiskHarness, chunk


def noted(last: ChunkId, created: float = 0.0) -> ControlCopyRecord:
    journal = (JournalChunk(last, (DISK,), -1),)
    return ControlCopyRecord(
        encode_record(VolumeRecord(VOLUME, "b", "bucket", "p", 1, NodeId(1), b"", journal, created))
    )


def write(harness: DiskHarness, where: ChunkId, *batches: list[JournalRecord]) -> None:
    offset = 0
    for records in batches:
        batch = build_batch(1, [(record, None) for record in records])
        harness.append((where, offset), where, offset, encode_header(batch, where, offset, 5) + batch.body)
        harness.disk.settle()
        offset += batch.length


def created(harness: DiskHarness) -> list[float]:
    notes = survey_disk(harness.disk, CLUSTER).notes
    return [decode_record(note.volume, VolumeRecord, "").created for note in notes]


def test_the_last_note_of_the_newest_journal_chunk_counts(harness: DiskHarness) -> None:
    write(harness, chunk(1), [noted(chunk(1), 1.0)])
    write(
        harness,
        chunk(2),
        [EpochRecord(1, 0.0), noted(chunk(2), 2.0)],
        [EpochRecord(1, 0.0)],
        [noted(chunk(2), 3.0)],
    )
    harness.append("data", chunk(3), 0, b"no journal")
    harness.disk.settle()
    assert created(harness) == [3.0]


def test_delayed_note_does_not_override_newer_one(harness: DiskHarness) -> None:
    """The note was queued before the journal moved to the chunk in which it is stored."""
    write(harness, chunk(2), [noted(chunk(2), 2.0)], [noted(chunk(1), 1.0)])
    assert created(harness) == [2.0]


def test_the_highest_epoch_is_that_of_any_fence_or_fragment(harness: DiskHarness) -> None:
    harness.append("a", chunk(1, epoch=4), 0, b"x", epoch=4)
    harness.append("b", chunk(1, epoch=2, volume=9), 0, b"x", epoch=2)
    harness.disk.settle()
    harness.store.fence(VolumeId(9), 6, (), lambda _: None)
    harness.store.fence(VolumeId(10), LAST_EPOCH, (), lambda _: None)
    harness.disk.settle()
    assert survey_disk(harness.disk, CLUSTER).highest == ((VOLUME, 4), (9, 6), (10, LAST_EPOCH))


def test_survey_is_read_only_and_refuses_foreign_disk(harness: DiskHarness) -> None:
    write(harness, chunk(1), [noted(chunk(1))])
    before = harness.disk.n_steps
    survey_disk(harness.disk, CLUSTER)
    assert harness.disk.n_steps == before
    with pytest.raises(NotAStore, match="cluster test"):
        survey_disk(harness.disk, "other")
