"""The fragment placement checks detect missing, damaged and stray fragments."""

from __future__ import annotations

import msgspec
import pytest

from blockstore.codec.messages import FragmentState, Placement
from blockstore.ids import ChunkId, DiskId, SessionId, VolumeId
from blockstore.volume.chunks.table import DATA, OPEN, ChunkEntry
from tests.support.simulation import seed
from tests.support.simulation.placement_checks import (
    Held,
    Tables,
    find_degraded_open_chunks,
    find_missing_fragments,
    find_stray_fragments,
    summarize_problems,
)
from tests.support.simulation.seed import run_seed

VOLUME = VolumeId(1)
CHUNK = ChunkId(VOLUME, 1, 1)
ONE, TWO, THREE = DiskId(1), DiskId(2), DiskId(3)


def tables(length: int = 10, disks: tuple[int, ...] = (1, 2)) -> Tables:
    entry = ChunkEntry(Placement(1, 1, tuple(map(DiskId, disks))), 100, DATA, SessionId(1), length=length)
    return {VOLUME: {CHUNK: entry}}


def state(disk: DiskId, shard: int) -> FragmentState:
    return FragmentState(disk, CHUNK, 10, True, False, False, shard)


WHOLE: dict[DiskId, dict[ChunkId, FragmentState]] = {
    ONE: {CHUNK: state(ONE, 0)}, TWO: {CHUNK: state(TWO, 1)}, THREE: {},
}  # fmt: skip


def changed(**changes: object) -> Held:
    return {**WHOLE, TWO: {CHUNK: msgspec.structs.replace(state(TWO, 1), **changes)}}


def test_complete_placement_has_no_problems() -> None:
    assert not [
        *find_missing_fragments(tables(), WHOLE),
        *find_degraded_open_chunks(tables()),
        *find_stray_fragments(tables(), WHOLE, ()),
    ]


@pytest.mark.parametrize(
    "held",
    [
        {**WHOLE, TWO: {}},
        {ONE: WHOLE[ONE]},
        changed(length=9),
        changed(sealed=False),
        changed(damaged=True),
        changed(shard_index=0),
    ],
)
def test_missing_or_damaged_fragment_is_reported(held: Held) -> None:
    assert len(list(find_missing_fragments(tables(), held))) == 1


def test_unplaced_shard_is_reported() -> None:
    assert list(find_missing_fragments(tables(disks=(1, 0)), WHOLE)) == ["shard 1 of 1.1.1 is nowhere"]


def test_open_chunk_with_missing_member_is_reported() -> None:
    assert not list(find_missing_fragments(tables(OPEN), WHOLE))
    assert len(list(find_missing_fragments(tables(OPEN), {**WHOLE, TWO: {}}))) == 1
    assert len(list(find_missing_fragments(tables(OPEN), {ONE: WHOLE[ONE]}))) == 1
    assert not list(find_degraded_open_chunks(tables(OPEN)))
    assert len(list(find_degraded_open_chunks(tables(OPEN, (1, 0))))) == 1


def test_stray_fragment_is_reported() -> None:
    held = {**WHOLE, THREE: {CHUNK: state(THREE, 1)}}
    assert len(list(find_stray_fragments(tables(), held, ()))) == 1
    assert len(list(find_stray_fragments({}, WHOLE, ()))) == 2
    assert not list(find_stray_fragments({}, WHOLE, {VOLUME})), "a clone needs it"


def test_long_problem_list_is_truncated() -> None:
    assert summarize_problems(map(str, range(9)), 2) == "0; 1; and 7 more"


def test_disabled_repair_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every seed has fragments to seal, move or rebuild."""

    async def run(_: object) -> None:
        return

    monkeypatch.setattr("blockstore.volume.maintenance.repair.RepairDriver.run", run)
    monkeypatch.setattr(seed, "WHOLE_SECONDS", 5.0)
    outcomes = (run_seed(number, n_faults=8, n_operations=60) for number in range(1, 20))
    assert any("after everything answered" in violation for one in outcomes for violation in one.violations)
