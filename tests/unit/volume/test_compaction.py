"""LSM compaction: run selection and merging."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from blockstore.codec.files.run_file import RunEntry, RunInfo
from blockstore.volume.lsm.compaction import (
    RUNS_MAX,
    RUNS_PER_SIZE,
    SIZE_RATIO,
    SMALL_KEYS,
    RunMerge,
    n_to_merge,
)

SMALL, MIDDLE, LARGE = SMALL_KEYS, SMALL_KEYS * SIZE_RATIO, SMALL_KEYS * SIZE_RATIO**2


def n_of(*sizes: int) -> int:
    """Return how many runs to merge, given their key counts from oldest to newest."""
    return n_to_merge([RunInfo((), {}, 0, 0, n_keys, 0) for n_keys in sizes])


def test_few_runs_of_a_size_are_left_alone() -> None:
    assert n_of() == 0
    assert n_of(SMALL) == 0
    assert n_of(*[SMALL] * (RUNS_PER_SIZE - 1)) == 0
    assert n_of(LARGE, *[MIDDLE] * (RUNS_PER_SIZE - 1), *[SMALL] * (RUNS_PER_SIZE - 1)) == 0


def test_full_tier_is_merged_without_older_larger_runs() -> None:
    small = [1, SMALL, 9, SMALL // 2, *[7] * (RUNS_PER_SIZE - 4)]
    assert n_of(*small) == RUNS_PER_SIZE
    assert n_of(LARGE, MIDDLE, *small) == RUNS_PER_SIZE
    assert n_of(LARGE, MIDDLE, *small, 5) == RUNS_PER_SIZE + 1


def test_newer_runs_are_included_in_merge() -> None:
    all_but_one = [MIDDLE] * (RUNS_PER_SIZE - 1)
    assert n_of(LARGE, MIDDLE, *all_but_one, SMALL) == RUNS_PER_SIZE + 1
    assert n_of(LARGE, MIDDLE, SMALL, *all_but_one, SMALL) == RUNS_PER_SIZE + 2
    assert n_of(SMALL, LARGE, *[SMALL] * (RUNS_PER_SIZE - 1)) == 0, "the larger one stands between"


def test_merge_cascades_into_next_full_tier() -> None:
    assert n_of(LARGE, *[MIDDLE] * RUNS_PER_SIZE, *[SMALL] * RUNS_PER_SIZE) == 2 * RUNS_PER_SIZE


def test_idle_index_is_merged_to_one_run_per_tier() -> None:
    runs = [RunInfo((), {}, 0, 0, n_keys, 0) for n_keys in (LARGE, MIDDLE, MIDDLE, SMALL, 7)]
    assert n_to_merge(runs) == 0
    assert n_to_merge(runs, is_idle=True) == 4
    assert n_to_merge([runs[0], runs[1], runs[3]], is_idle=True) == 0


def test_all_runs_are_merged_at_run_limit() -> None:
    sizes = [SMALL * SIZE_RATIO ** (n // (RUNS_PER_SIZE - 1)) for n in range(RUNS_MAX)][::-1]
    assert n_of(*sizes[1:]) == 0
    assert n_of(*sizes) == RUNS_MAX


def test_backlog_of_small_runs_does_not_merge_large_run() -> None:
    assert n_of(LARGE, *[SMALL] * RUNS_MAX) == RUNS_MAX


def test_growing_index_has_bounded_rewrites_and_run_count() -> None:
    sizes: list[int] = []
    rewritten = 0
    for _ in range(1_000):
        sizes.append(SMALL)
        while n := n_of(*sizes):
            rewritten += sum(sizes[-n:])
            sizes[-n:] = [sum(sizes[-n:])]
        assert len(sizes) < RUNS_MAX
    assert rewritten / sum(sizes) < 4


# --- merging


def merged(sources: list[list[RunEntry]], n_at_once: list[int], *, with_oldest: bool) -> list[RunEntry]:
    """Merge sources ordered from newest to oldest, feeding each in batches of the given size."""
    merge = RunMerge(len(sources), lambda key: not with_oldest)
    left = [list(source) for source in sources]
    entries: list[RunEntry] = []
    while not merge.is_done:
        while (source := merge.needs()) is not None:
            batch, left[source] = left[source][: n_at_once[source]], left[source][n_at_once[source] :]
            if batch:
                merge.push(source, batch)
            else:
                merge.end(source)
        entries += merge.take()
    return entries


A: RunEntry = (b"a", b"newer", ())
A_OLD: RunEntry = (b"a", b"older", (b"history",))
B: RunEntry = (b"b", b"b", ())
GONE_A: RunEntry = (b"a", None, ())


def test_newest_source_wins() -> None:
    assert merged([[A], [A_OLD, B]], [1, 1], with_oldest=True) == [A, B]
    assert merged([[A_OLD, B], [A]], [2, 1], with_oldest=True) == [A_OLD, B]


def test_deletion_marker_is_kept_unless_oldest_run_is_merged() -> None:
    assert merged([[GONE_A], [A_OLD, B]], [1, 1], with_oldest=False) == [GONE_A, B]
    assert merged([[GONE_A], [A_OLD, B]], [1, 1], with_oldest=True) == [B]
    assert merged([[GONE_A], [A_OLD]], [1, 1], with_oldest=True) == []


def test_sources_of_unequal_length_are_merged_in_order() -> None:
    long: list[RunEntry] = [(b"%03d" % number, b"long", ()) for number in range(100)]
    short: list[RunEntry] = [(b"%03d" % number, b"short", ()) for number in (0, 55, 200)]
    expected = [(key, b"short" if key in (b"000", b"055") else b"long", ()) for key, _, _ in long] + short[
        -1:
    ]
    for batch_sizes in ([1, 7], [3, 1], [100, 100]):
        assert merged([short, long, []], [*batch_sizes, 1], with_oldest=False) == expected


SOURCE = st.dictionaries(st.binary(max_size=2), st.none() | st.binary(max_size=1), max_size=12)


@given(st.lists(SOURCE, min_size=1, max_size=4), st.data())
def test_merge_matches_dictionary_model(
    sources: list[dict[bytes, bytes | None]], data: st.DataObject
) -> None:
    n_at_once = data.draw(st.lists(st.integers(1, 5), min_size=len(sources), max_size=len(sources)))
    with_oldest = data.draw(st.booleans())
    model: dict[bytes, bytes | None] = {}
    for source in reversed(sources):
        model |= source
    entries: list[list[RunEntry]] = [
        [(key, newest, ()) for key, newest in sorted(source.items())] for source in sources
    ]
    expected = [
        (key, newest, ()) for key, newest in sorted(model.items()) if newest is not None or not with_oldest
    ]
    assert merged(entries, n_at_once, with_oldest=with_oldest) == expected
