"""Each extent counts once: in the chunk table's bounds, in a census, and in what clones need."""

from types import SimpleNamespace

import pytest
import trio
from msgspec.structs import replace

from blockstore.codec.files.journal_record import ChangeRecord
from blockstore.codec.messages import IS_PINNED, KeyMutation
from blockstore.errors import ProtocolViolation
from blockstore.ids import ChunkId
from blockstore.volume.chunks.table import ChunkTable
from blockstore.volume.maintenance import census_driver
from blockstore.volume.maintenance.anchors import CloneTally
from blockstore.volume.maintenance.census_driver import CensusTaker, RepeatSurveyor
from tests.unit.volume.test_packing_driver import TARGET, TOTAL_BYTES, VALUES, Packing, copy_all
from tests.unit.volume.test_state import JOURNAL

FIRST, SECOND = list(VALUES)[:2]


def change(packing, *mutations):
    packing.harness.apply(ChangeRecord(packing.harness.request(), 0, mutations))


def bounds_of(table):
    return table.count_live_bytes() - table.count_doubtful_bytes(), table.count_live_bytes()


def test_copies_and_renames_leave_no_doubt():
    packing = Packing(1)
    change(packing, KeyMutation(b"renamed", source=FIRST), KeyMutation(FIRST))
    assert packing.state.chunks.find(JOURNAL).repeated_max == 0
    packing.copy(SECOND, b"copy")
    change(packing, KeyMutation(b"moved", source=b"copy"), KeyMutation(b"copy"))
    assert bounds_of(packing.state.chunks) == (TOTAL_BYTES, TOTAL_BYTES)


def test_checkpoint_of_an_earlier_release_may_have_copies():
    packing, table = Packing(1), ChunkTable()
    copy_all(packing, 2)
    table.load(replace(row, repeated_min=0, repeated_max=-1) for row in packing.state.chunks.to_stored())
    least, most = bounds_of(table)
    assert least < TOTAL_BYTES == most


@pytest.mark.parametrize("bytes_max", [1 << 20, 800])
async def test_census_finds_the_exact_size_within_its_memory(monkeypatch, bytes_max):
    packing, sizes = Packing(1), []
    await packing.packer.empty(frozenset({JOURNAL}))
    for number in range(140):
        packing.put(b"small/%d" % number, b"12345")
    copy_all(packing, 2)
    change(packing, KeyMutation(FIRST), KeyMutation(b"small/0"))
    change(packing, *map(KeyMutation, (SECOND, b"c0/" + SECOND, b"c1/" + SECOND)))
    packing.copy(b"small/5", b"copy")
    change(packing, KeyMutation(b"small/6"))
    memory = SimpleNamespace(budget=SimpleNamespace(shares=SimpleNamespace(chunk_keys=bytes_max)))
    services = SimpleNamespace(clock=SimpleNamespace(now=trio.current_time), memory=memory, reader=None)
    context = SimpleNamespace(services=services, state=packing.state, is_quiet=lambda: True)
    census_type = census_driver.ExtentCensus
    monkeypatch.setattr(
        census_driver, "ExtentCensus", lambda *args: sizes.append(args[1]) or census_type(*args)
    )
    monkeypatch.setattr(census_driver, "is_worth_a_scan", lambda *_, **__: True)
    assert packing.state.chunks.find(TARGET).doubtful_bytes
    await RepeatSurveyor(context, CensusTaker(context)).survey()
    expected = TOTAL_BYTES - len(VALUES[SECOND]) + 138 * 5
    assert bounds_of(packing.state.chunks) == (expected, expected)
    assert 4 * max(sizes) <= bytes_max


def test_chunk_is_unneeded_only_if_every_clone_says_so():
    table, (row,) = ChunkTable(), (row for row in Packing(2).state.chunks.to_stored() if row.chunk == TARGET)
    chunks = [ChunkId(1, 1, number) for number in range(5)]
    table.load(replace(row, chunk=chunk, length=1_000) for chunk in chunks)
    tally = CloneTally(table, chunks)
    tally.add((0, 1, 0, IS_PINNED, 3_000))
    tally.add((0, 0, 1))
    assert (tally.find_unneeded(), list(tally.clone_bytes)) == ((chunks[0],), chunks[:3])
    with pytest.raises(ProtocolViolation):
        tally.add((0,))
