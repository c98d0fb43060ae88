"""Classification of chunks as dead, worth evacuating or tiny, over many chunk states."""

from __future__ import annotations

import itertools

import pytest

from blockstore.codec.messages import Extent, Placement
from blockstore.errors import InvalidRequest
from blockstore.ids import ChunkId, DiskId, SessionId, VolumeId
from blockstore.placement.policy import Policy
from blockstore.volume.chunks.indexes import TINY_SHARE
from blockstore.volume.chunks.table import (
    DATA,
    JOURNAL,
    OPEN,
    PACKED,
    RUN,
    ChunkEntry,
    ChunkTable,
)

POLICY = Policy.parse("ec(2,1)")
HERE, GONE = SessionId(1), SessionId(2)
KEPT_TO = 10
NEEDED = 7
"""Every chunk whose number is a multiple of this is in use."""


def every_kind() -> ChunkTable:
    """Build a table with every combination of purpose, length, liveness, age, session and policy."""
    table = ChunkTable()
    kinds = itertools.product(
        (DATA, PACKED, JOURNAL, RUN), (OPEN, 10, 1_000), (0, 5, 999, 1_001, 2_000), (0, 1_000), (KEPT_TO, 11),
        (HERE, GONE), (1, 2),
    )  # fmt: skip
    for number, (purpose, length, live, named, opened, session, k) in enumerate(kinds, 1):
        placement = Placement(k, 1, tuple(map(DiskId, range(1, k + 2))))
        entry = ChunkEntry(placement, 10 * TINY_SHARE + 1, purpose, session, length, live, 0, named, opened)
        table.open_chunk(ChunkId(VolumeId(1), 1, number), entry)
    table.retained_through = KEPT_TO
    return table


def is_settled(entry: ChunkEntry) -> bool:
    """Return True if no future put can refer to more of the chunk."""
    return entry.purpose != DATA or entry.session == GONE or entry.named >= entry.length


def is_of_policy(entry: ChunkEntry) -> bool:
    return entry.placement.k == (1 if entry.purpose in (JOURNAL, RUN) else 2)


@pytest.mark.parametrize("journals_too", [True, False])
def test_chunk_classification_matches_model(journals_too: bool) -> None:
    table = every_kind()
    entries = dict(table.entries())
    needed = frozenset(chunk for chunk in entries if chunk.number % NEEDED == 0)
    dead, to_empty, tiny = set[ChunkId](), set[ChunkId](), set[ChunkId]()
    for chunk, entry in entries.items():
        if entry.length == OPEN or chunk in needed or entry.opened <= KEPT_TO or not is_settled(entry):
            continue
        if not entry.live_bytes:
            dead.add(chunk)
            continue
        if entry.purpose != RUN and entry.length * TINY_SHARE < entry.capacity:
            tiny.add(chunk)
        is_half_dead = 2 * entry.live_bytes < entry.length * entry.placement.k
        if (entry.purpose == JOURNAL and journals_too) or (
            entry.purpose != RUN and (is_half_dead or not is_of_policy(entry))
        ):
            to_empty.add(chunk)
    assert all((dead, to_empty, tiny))
    gone = GONE.__eq__
    assert {chunk for chunk, _ in table.dead_chunks(needed, lambda _, session: gone(session))} == dead
    assert {chunk for chunk, _ in table.tiny(needed, lambda _, session: gone(session))} == tiny
    candidates = table.chunks_to_pack(
        needed, lambda _, session: gone(session), POLICY, journals_too=journals_too
    )
    assert {chunk for chunk, _ in candidates} == to_empty
    shares = [entry.live_bytes / entry.stored_bytes for _, entry in candidates]
    assert shares == sorted(shares), "those first that give back most"


def test_totals_equal_sum_over_chunks() -> None:
    table = every_kind()
    entries = [entry for _, entry in table.entries()]
    sealed = [entry for entry in entries if entry.length > 0]
    assert table.totals() == {
        "chunks": len(entries),
        "chunks_open": len(entries) - len(sealed),
        "live_bytes": sum(entry.live_bytes for entry in entries),
        "stored_bytes": sum(entry.length * entry.placement.k for entry in sealed),
        "disk_bytes": sum(entry.length * len(entry.placement.disks) for entry in sealed),
    }
    young = [entry for entry in entries if entry.opened > KEPT_TO]
    assert table.bytes_under_other_policy(POLICY) == sum(
        chunk_entry.live_bytes for chunk_entry in young if not is_of_policy(chunk_entry)
    )
    retained = [entry for entry in entries if entry.opened <= KEPT_TO]
    dead_bytes = sum(
        max(0, max(chunk_entry.length, 0) * chunk_entry.placement.k - chunk_entry.live_bytes)
        for chunk_entry in retained
    )
    assert table.retained_for_clones() == (len(retained), dead_bytes)
    of_old, of_all = (
        sum(
            max(chunk_entry.length, 0) * chunk_entry.placement.k
            for chunk_entry in group
            if chunk_entry.purpose != RUN
        )
        for group in (retained, entries)
    )
    assert table.data_opened_to([]) == table.data_opened_to([KEPT_TO - 1]) == 0
    assert table.data_opened_to([KEPT_TO]) == of_old
    assert table.data_opened_to([11, KEPT_TO, 99]) == of_old + 2 * of_all
    table.free_all()
    assert table.totals()["live_bytes"] == 0


@pytest.mark.parametrize(
    ("extent", "fits"),
    [
        ((0, 10, 10), True), ((90, 10, 10), True), ((91, 10, 10), False), ((-1, 10, 10), False),
        ((50, 10, -1), False), ((0, 0, 0), True),
    ],
)  # fmt: skip
def test_an_extent_lies_within_its_chunk(extent: tuple[int, int, int], fits: bool) -> None:
    table, chunk = ChunkTable(), ChunkId(VolumeId(1), 1, 1)
    table.open_chunk(chunk, ChunkEntry(Placement(1, 0, (DiskId(1),)), 100, DATA, HERE))
    offset, length, unit = extent
    assert table.can_reference([Extent(chunk, offset, length, unit, 0)], 1) == fits


@pytest.mark.parametrize(
    ("length", "shard", "fits"),
    [(20, -1, True), (21, -1, False), (10, 0, True), (10, 1, True), (11, 1, False), (10, 2, False)],
)
def test_client_extent_must_fit_its_stripe(length: int, shard: int, fits: bool) -> None:
    table, chunk = ChunkTable(), ChunkId(VolumeId(1), 1, 1)
    table.open_chunk(chunk, ChunkEntry(Placement(2, 1, tuple(map(DiskId, (1, 2, 3)))), 100, DATA, HERE))
    extents = [Extent(chunk, 0, length, 10, 0, shard)]
    if fits:
        table.check_granted(extents, HERE)
    else:
        with pytest.raises(InvalidRequest):
            table.check_granted(extents, HERE)
    with pytest.raises(InvalidRequest):
        table.check_granted(extents, GONE)
    table.check_granted([Extent(ChunkId(VolumeId(1), 1, 9), 0, 99, 1, 0)], HERE)  # `can_reference` refuses it
