"""Recovery of a fragment, against a model that knows what was written and what was damaged."""

from __future__ import annotations

from dataclasses import replace
from random import Random

from hypothesis import given, settings
from hypothesis import strategies as st

from blockstore.codec.checksum import crc32c
from blockstore.codec.files.fragment_file import (
    DATA_START,
    LOG_START,
    RECORD_BYTES,
    FragmentHeader,
    SlotState,
)
from blockstore.codec.messages import FragmentSpec
from blockstore.config import FRAGMENT_LOG_BYTES, PIECE_BYTES
from blockstore.errors import Corrupt
from blockstore.ids import ChunkId, DiskId, KiB, MiB, VolumeId
from blockstore.node.disk.fragment import Fragment, PendingAppend
from blockstore.node.disk.recovery import plain_index, recover_state, scan_log, sealed_index

FREE = FragmentHeader(SlotState.FREE, 1, DiskId(1), 5, 0, MiB)
SPEC = FragmentSpec(2, 4, 2, MiB)
STREAM = Random(1).randbytes(MiB)

batches = st.lists(
    st.lists(st.sampled_from([1, 31, 512, 4096, PIECE_BYTES, 40 * KiB]), min_size=1, max_size=3),
    min_size=1,
    max_size=5,
)


class FragmentModel:
    """A fragment file and the end offset of each append."""

    def __init__(self, lengths: list[list[int]], tenant: int = 1) -> None:
        self.chunk = ChunkId(VolumeId(1), 1, tenant)
        self.fragment = Fragment.create(self.chunk, SPEC, FREE, key=None)
        self.file = bytearray(LOG_START + FRAGMENT_LOG_BYTES + MiB)
        self.ends = [0]
        for batch in lengths:
            self.durable_before_last = self.ends[-1]
            pendings = [self.append(length) for length in batch]
            for pending in pendings:
                self.fragment.on_durable(pending)

    def append(self, length: int) -> PendingAppend:
        offset = self.ends[-1]
        data = memoryview(STREAM)[offset : offset + length]
        pending = self.fragment.append(offset, data, crc32c(data))
        assert pending is not None
        for write in pending.writes:
            content = b"".join(write.buffers)
            self.file[write.offset : write.offset + len(content)] = content
        self.ends.append(offset + length)
        return pending

    @property
    def n_records(self) -> int:
        index = self.fragment.index
        assert index is not None
        return len(index.ends)

    def recover(self) -> Fragment:
        header = self.fragment.header
        scan = scan_log(header, self.file[LOG_START : LOG_START + FRAGMENT_LOG_BYTES])
        start, end = scan.tail
        verdict = recover_state(header, scan, memoryview(self.file)[DATA_START + start : DATA_START + end])
        return Fragment.recovered(header, scan.index, verdict)

    def intact_ranges(self, fragment: Fragment) -> list[tuple[int, int]]:
        """Return the readable ranges, and check that they contain what was written."""
        index = fragment.index
        assert index is not None
        ranges = list[tuple[int, int]]()
        start = 0
        for end in index.ends:
            try:
                span = fragment.find(start, end - start)
                data = memoryview(self.file)[DATA_START + span.start : DATA_START + span.end]
                fragment.verify(span, data)
            except Corrupt:
                pass
            else:
                assert data == STREAM[start:end]
                ranges.append((start, end))
            start = end
        return ranges


@given(batches)
@settings(max_examples=30, deadline=None)
def test_intact_fragment_is_fully_recovered(lengths: list[list[int]]) -> None:
    model = FragmentModel(lengths)
    fragment = model.recover()
    assert (fragment.length, fragment.doubtful, fragment.damaged) == (model.ends[-1], False, False)
    assert sum(end - start for start, end in model.intact_ranges(fragment)) == model.ends[-1]


@given(batches, st.data())
@settings(max_examples=60, deadline=None)
def test_damage_is_truncated_if_unsynced_and_reported_if_synced(
    lengths: list[list[int]], data: st.DataObject
) -> None:
    model = FragmentModel(lengths)
    in_log = data.draw(st.booleans())
    if in_log:
        at = LOG_START + data.draw(st.integers(0, model.n_records * RECORD_BYTES - 1))
    else:
        at = DATA_START + data.draw(st.integers(0, model.ends[-1] - 1))
    model.file[at] ^= 1 << data.draw(st.integers(0, 7))
    fragment = model.recover()
    synced = model.durable_before_last
    assert fragment.length in model.ends
    assert fragment.length >= synced, "nothing that was acknowledged and followed by another batch is cut"
    intact = model.intact_ranges(fragment)
    lost_bytes = fragment.length - sum(end - start for start, end in intact)
    assert lost_bytes <= PIECE_BYTES, "one flipped bit costs one piece"
    if fragment.length < model.ends[-1]:
        assert fragment.doubtful
    if in_log and lost_bytes:
        assert fragment.damaged


@given(batches, st.data())
@settings(max_examples=40, deadline=None)
def test_sector_loss_in_the_last_batch_truncates_at_an_append(
    lengths: list[list[int]], data: st.DataObject
) -> None:
    model = FragmentModel(lengths)
    before = FragmentModel(lengths[:-1]).file if len(lengths) > 1 else bytearray(len(model.file))
    changed = [
        sector
        for sector in range(0, len(model.file), 512)
        if sector >= LOG_START and model.file[sector : sector + 512] != before[sector : sector + 512]
    ]
    for sector in changed:
        if data.draw(st.booleans()):
            model.file[sector : sector + 512] = before[sector : sector + 512]
    fragment = model.recover()
    assert fragment.length in model.ends
    assert fragment.length >= model.durable_before_last
    assert not fragment.damaged
    assert sum(end - start for start, end in model.intact_ranges(fragment)) == fragment.length


@given(batches, batches)
@settings(max_examples=30, deadline=None)
def test_previous_content_of_a_slot_is_never_visible(old: list[list[int]], new: list[list[int]]) -> None:
    earlier = FragmentModel(old, tenant=1)
    free = earlier.fragment.free()
    later = FragmentModel(new, tenant=2)
    later.fragment = Fragment.create(later.chunk, SPEC, free, key=None)
    later.file[:] = earlier.file
    later.ends = [0]
    for batch in new:
        later.durable_before_last = later.ends[-1]
        for pending in [later.append(length) for length in batch]:
            later.fragment.on_durable(pending)
    fragment = later.recover()
    assert (fragment.length, fragment.doubtful, fragment.damaged) == (later.ends[-1], False, False)


@given(batches, st.data())
@settings(max_examples=60, deadline=None)
def test_a_flipped_bit_in_a_sealed_fragments_records_costs_one_piece(
    lengths: list[list[int]], data: st.DataObject
) -> None:
    model = FragmentModel(lengths)
    n_records = model.n_records
    sealed = replace(
        model.fragment.header, state=SlotState.SEALED, length=model.ends[-1], n_records=n_records
    )
    log = bytearray(model.file[LOG_START : LOG_START + n_records * RECORD_BYTES])
    assert sealed_index(sealed, log) == model.fragment.index
    log[data.draw(st.integers(0, len(log) - 1))] ^= 1 << data.draw(st.integers(0, 7))
    fragment = Fragment(sealed)
    fragment.index = sealed_index(sealed, log)
    intact = sum(end - start for start, end in model.intact_ranges(fragment))
    assert model.ends[-1] - intact <= PIECE_BYTES


@given(batches, st.data())
def test_records_overwritten_with_garbage_lose_only_their_pieces(lengths, data) -> None:
    model = FragmentModel(lengths)
    n_records = model.n_records
    sealed = replace(
        model.fragment.header, state=SlotState.SEALED, length=model.ends[-1], n_records=n_records
    )
    log = bytearray(model.file[LOG_START : LOG_START + n_records * RECORD_BYTES])
    start = data.draw(st.integers(0, len(log) - 1))
    n = data.draw(st.integers(1, len(log) - start))
    log[start : start + n] = data.draw(st.sampled_from([b"\xff" * n, STREAM[start : start + n]]))
    fragment = Fragment(sealed)
    fragment.index = sealed_index(sealed, log)
    intact = sum(end - begin for begin, end in model.intact_ranges(fragment))
    assert model.ends[-1] - intact <= (n // RECORD_BYTES + 2) * PIECE_BYTES


def test_unverified_record_cannot_exceed_the_capacity() -> None:
    """A local reader would allocate a buffer for the piece."""
    model = FragmentModel([[512]])
    log = bytearray(model.file[LOG_START : LOG_START + RECORD_BYTES])
    assert plain_index(model.fragment.header, log) == model.fragment.index
    log[4:8] = b"\xff" * 4
    assert plain_index(model.fragment.header, log) is None
