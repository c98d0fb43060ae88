"""The choice of spans to merge."""

from __future__ import annotations

import math

import pytest

from blockstore.models import block, span_merge
from blockstore.models.block import BLOCK_BYTES, SPAN_BYTES, BlockVersion, SpanView
from blockstore.models.span_merge import MergeQueue, should_merge


def view_of(n_filled: int, n_zeroed: int, *, has_base: bool) -> SpanView:
    versions = [
        BlockVersion(block.block_key(0, number), 5, BLOCK_BYTES * (number < n_filled), bytes(8))
        for number in range(n_filled + n_zeroed)
    ]
    return SpanView(versions + [BlockVersion(block.span_key(0), 1, SPAN_BYTES, bytes(8))] * has_base)


@pytest.mark.parametrize(
    ("n_filled", "n_zeroed", "has_base", "snapshot", "expected"),
    [
        (128, 0, True, 4, True),
        (128, 0, True, 5, False),
        (127, 0, True, 0, False),
        (10, 246, True, 0, False),
        (224, 0, False, 0, True),
        (223, 33, False, 0, False),
    ],
)
def test_only_changed_spans_that_are_mostly_blocks_are_merged(
    n_filled: int, n_zeroed: int, has_base: bool, snapshot: int, expected: bool
) -> None:
    assert should_merge(view_of(n_filled, n_zeroed, has_base=has_base), snapshot) == expected


def test_few_blocks_and_full_spans_are_no_work() -> None:
    queue = MergeQueue()
    assert not queue.note_write(0, 31 * BLOCK_BYTES, 0)
    assert queue.note_write(SPAN_BYTES, 2 * SPAN_BYTES - 1, 0)
    assert not queue.note_write(SPAN_BYTES, 2 * SPAN_BYTES, 0)
    assert queue.next_due() == math.inf


def test_burst_is_due_first_and_other_spans_wait_until_idle() -> None:
    queue = MergeQueue()
    queue.note_write(0, 32 * BLOCK_BYTES, 0)
    queue.note_write(SPAN_BYTES, 2 * SPAN_BYTES - 1, 1)
    assert [queue.take(1.2), queue.take(1.25), queue.take(1.25)] == [None, 1, None]
    assert queue.next_due() == 1 + span_merge.DEVICE_IDLE_SECONDS
    queue.note_write(5 * SPAN_BYTES, 6 * SPAN_BYTES, 29)
    assert [queue.take(29), queue.take(span_merge.SPAN_IDLE_SECONDS)] == [None, 0]


def test_failures_back_off_until_a_merge_succeeds() -> None:
    queue, now, pauses = MergeQueue(), 0.0, []
    for _ in range(10):
        queue.note_failure(7, now)
        pauses.append(queue.next_due() - now)
        now = queue.next_due()
        assert queue.take(now) == 7
    assert pauses == [1, 2, 4, 8, 16, 32, 64, 128, 256, 300]
    queue.note_success()
    queue.note_failure(7, now)
    assert queue.next_due() == now + 1


def test_queue_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(span_merge, "SPANS_MAX", 4)
    queue = MergeQueue()
    for span in range(100):
        queue.note_write(span * SPAN_BYTES, span * SPAN_BYTES + [1, 40, 200][span % 3] * BLOCK_BYTES, 0)
    assert len(queue) == 12


def test_covered_span_is_not_due_before_its_grace_period_ends():
    queue = span_merge.MergeQueue()
    queue.note_covered(0, 0.0)
    queue.note_write(0, 2**19, 1.0)
    assert queue.take(2.0) is None
    assert queue.take_covered(2.0) is None
    assert queue.next_due() == span_merge.GRACE_SECONDS
    assert queue.take_covered(span_merge.GRACE_SECONDS) == 0
    assert not queue
