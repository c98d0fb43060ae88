"""Reads across runs: they agree with point lookups, and a batch decodes each block once."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from random import Random

import pytest

from blockstore.codec.files.run_file import StoredVersion
from blockstore.codec.messages import HIDDEN
from blockstore.ids import VolumeId
from blockstore.volume.lsm import run_reads, sorted_run
from blockstore.volume.lsm.sorted_run import RUN_BLOCK_BYTES, BlocksMissing
from blockstore.volume.lsm.versioned_map import VersionedMap
from tests.support.lsm_runs import RunStore

NAMES = [b"%06d" % number for number in range(4_000)]


def build_map(n_runs: int) -> tuple[VersionedMap, RunStore]:
    """Return an index without a key cache, whose runs hold consecutive ranges of `NAMES` and are cached."""
    keys, runs = VersionedMap(0), RunStore(VolumeId(1), RUN_BLOCK_BYTES)
    for sequence, name in enumerate(NAMES, 1):
        runs.asked(lambda: keys.put(name, StoredVersion(sequence, bytes(40)), 0))  # noqa: B023
        if sequence % (len(NAMES) // n_runs) == 0:
            flush_and_cache(keys, runs)
    return keys, runs


def flush_and_cache(keys: VersionedMap, runs: RunStore) -> None:
    run = runs.flush(keys)
    assert run is not None
    run.cache_blocks(0, run.n_blocks, runs.data_of(run, 0, run.n_blocks))


def count_calls(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    calls = Counter[str]()

    def counted(function: Callable[..., object]) -> Callable[..., object]:
        def call(*args: object) -> object:
            calls[function.__name__] += 1
            return function(*args)

        return call

    for module, name in ((sorted_run, "find_entry"), (sorted_run, "decode_entries"), (run_reads, "heappush")):
        monkeypatch.setattr(module, name, counted(getattr(module, name)))
    return calls


@pytest.mark.parametrize("n_runs", [1, 8])
def test_batch_of_neighbors_decodes_each_block_once(n_runs: int, monkeypatch: pytest.MonkeyPatch) -> None:
    keys, _ = build_map(n_runs)
    calls = count_calls(monkeypatch)
    keys.pin([*NAMES[2_000:], HIDDEN + b"log"])
    assert all(keys.find_many(NAMES[2_000:]))
    assert calls["find_entry"] == 0
    assert 0 < calls["decode_entries"] <= sum(run.n_blocks for run in keys.runs) // 2 + n_runs + 1


def test_scattered_batch_decodes_no_whole_block(monkeypatch: pytest.MonkeyPatch) -> None:
    keys, _ = build_map(1)
    calls = count_calls(monkeypatch)
    keys.pin(NAMES[::100])
    assert calls == {"find_entry": 40}


def test_batch_reports_uncached_blocks() -> None:
    keys, runs = build_map(2)
    keys.runs[0].forget()
    with pytest.raises(BlocksMissing):
        keys.pin(NAMES)
    runs.asked(lambda: keys.pin(NAMES))
    assert all(keys.find_many(NAMES))


def test_scan_of_disjoint_runs_needs_one_heap_entry_per_run(monkeypatch: pytest.MonkeyPatch) -> None:
    keys, _ = build_map(8)
    calls = count_calls(monkeypatch)
    entries, _ = keys.page(b"", b"", b"", len(NAMES), 0)
    assert [entry.key for entry in entries] == NAMES
    assert calls["heappush"] == 8


@pytest.mark.parametrize("seed", range(4))
def test_batches_and_scans_see_the_newest_state(seed: int) -> None:
    rng, names = Random(seed), NAMES[:400]
    keys, runs = VersionedMap(0), RunStore(VolumeId(1), 300)
    for sequence in range(1, 7):
        for name in rng.sample(names, 100):
            keys.put(name, StoredVersion(sequence, rng.choice([b"m", b"m", None])), 2)
        if sequence < 5:
            flush_and_cache(keys, runs)
        elif sequence == 5:
            keys.freeze()
    expected = dict(zip(names, keys.states_of(names), strict=True))
    scanned = dict(keys.states_from(b"", 10_000)[0])
    assert list(scanned) == sorted(scanned)
    assert {name: scanned.get(name, (None, ())) for name in names} == expected
    for start in range(0, len(names), 100):
        batch = rng.sample(names[start : start + 100], 100)
        keys.pin(batch)
        assert keys.states_of(batch) == [expected[name] for name in batch]
