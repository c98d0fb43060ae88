"""The choice of spans whose blocks are merged into a new base, and the version tag of such a base.

`MergeQueue` estimates from the writer's own writes which spans deserve a look, and when. `should_merge`
decides from the span's actual keys. Neither performs I/O. See docs/design/merging.md.
"""

from __future__ import annotations

import hashlib
from collections import OrderedDict
from typing import Final, NamedTuple

from blockstore.models import block
from blockstore.models.block import BLOCKS_PER_SPAN, SpanView

OVERRIDES_MIN: Final = BLOCKS_PER_SPAN // 2
"""A span with a base is merged once this many blocks with data override it."""

FILLED_MIN: Final = BLOCKS_PER_SPAN * 7 // 8
"""A span without a base is merged once this many blocks have data, so that it grows by at most a seventh."""

EXAMINE_BLOCKS: Final = 32
"""A span's keys are listed at most once for this many written blocks."""

SPANS_MAX: Final = 32_768
"""The spans that are tracked in each stage of the queue. The least recently written one is dropped."""

BURST_SECONDS: Final = 2.0
"""A span that receives `OVERRIDES_MIN` blocks within this time is probably being written sequentially."""

BURST_IDLE_SECONDS: Final = 0.25
"""Such a span is due this long after its last write, because an importing client disconnects soon."""

DEVICE_IDLE_SECONDS: Final = 5.0
SPAN_IDLE_SECONDS: Final = 30.0
"""Any other span is due once the device or the span has been idle this long.

Merging a span that is still being overwritten would only leave new overrides on the new base.
"""

GRACE_SECONDS: Final = 20.0
"""A span that gets its first base keeps its blocks this long.

A client older than release 0.3.0 lists a live device page by page. If it has passed the absent base and then
finds the blocks deleted, it reads zeros.
"""

RETRY_SECONDS_MIN: Final = 1.0
RETRY_SECONDS_MAX: Final = 300.0


class _Activity(NamedTuple):
    n_blocks: int
    first_write: float
    last_write: float


class MergeQueue:
    """The spans that received partial writes, in the order in which they become due."""

    def __init__(self) -> None:
        self._counting = OrderedDict[int, _Activity]()  # Fewer than `EXAMINE_BLOCKS` blocks.
        self._waiting = OrderedDict[int, _Activity]()
        self._bursts = OrderedDict[int, _Activity]()
        self._covered = OrderedDict[int, _Activity]()  # In their grace period.
        self._last_write = self._paused_until = float("-inf")
        self._retry_seconds = RETRY_SECONDS_MIN

    def __len__(self) -> int:
        return len(self._counting) + len(self._waiting) + len(self._bursts) + len(self._covered)

    def note_write(self, start: int, end: int, now: float) -> bool:
        """Record a write of bytes [start, end). Return True if `next_due` may have become earlier."""
        self._last_write = now
        is_earlier = False
        for part in block.split_into_spans(start, end):
            span = part.span
            previous = (
                self._counting.pop(span, None)
                or self._waiting.pop(span, None)
                or self._bursts.pop(span, None)
                or _Activity(0, now, now)
            )
            if part.is_full_span:
                continue
            n_blocks = previous.n_blocks + len(part.blocks)
            if n_blocks < EXAMINE_BLOCKS:
                stage = self._counting
            else:
                is_burst = n_blocks >= OVERRIDES_MIN and now - previous.first_write <= BURST_SECONDS
                stage = self._bursts if is_burst else self._waiting
                is_earlier = is_earlier or not stage
            _keep(stage, span, _Activity(n_blocks, previous.first_write, now))
        return is_earlier

    def next_due(self) -> float:
        """Return the time at which the next span is due, or infinity if there is no work."""
        return max(min(self._burst_due(), self._waiting_due(), self._covered_due()), self._paused_until)

    def take(self, now: float) -> int | None:
        """Remove and return a span that is due, if there is one."""
        if now < self._paused_until or now < min(self._burst_due(), self._waiting_due()):
            return None
        span = (self._bursts if self._burst_due() <= now else self._waiting).popitem(last=False)[0]
        return None if span in self._covered else span  # It is examined after its grace period anyway.

    def take_covered(self, now: float) -> int | None:
        """Remove and return a span whose grace period has ended, if there is one."""
        if now < max(self._covered_due(), self._paused_until):
            return None
        return self._covered.popitem(last=False)[0]

    def note_covered(self, span: int, now: float) -> None:
        """Begin the grace period of a span whose first base has been stored."""
        _keep(self._covered, span, _Activity(0, now, now))

    def note_success(self) -> None:
        """Record that a span was merged, which ends the backoff."""
        self._retry_seconds = RETRY_SECONDS_MIN

    def note_failure(self, span: int, now: float) -> None:
        """Queue the span behind all others, and pause for a time that doubles with each failure."""
        self._paused_until = now + self._retry_seconds
        self._retry_seconds = min(2 * self._retry_seconds, RETRY_SECONDS_MAX)
        self.put_back(span, now)

    def put_back(self, span: int, now: float) -> None:
        """Queue a span that was taken but not merged behind all others."""
        self._counting.pop(span, None)
        if span not in self._bursts and span not in self._waiting:
            _keep(self._waiting, span, _Activity(EXAMINE_BLOCKS, float("-inf"), now))

    def _burst_due(self) -> float:
        return _oldest_write(self._bursts) + BURST_IDLE_SECONDS

    def _covered_due(self) -> float:
        return _oldest_write(self._covered) + GRACE_SECONDS

    def _waiting_due(self) -> float:
        if not self._waiting:
            return float("inf")
        return min(_oldest_write(self._waiting) + SPAN_IDLE_SECONDS, self._last_write + DEVICE_IDLE_SECONDS)


def _keep(stage: OrderedDict[int, _Activity], span: int, activity: _Activity) -> None:
    stage[span] = activity
    if len(stage) > SPANS_MAX:
        stage.popitem(last=False)


def _oldest_write(stage: OrderedDict[int, _Activity]) -> float:
    return next(iter(stage.values())).last_write if stage else float("inf")


def should_merge(view: SpanView, newest_snapshot: int) -> bool:
    """Return True if the span mostly consists of blocks with data, and changed after the given sequence."""
    n_filled = sum(1 for version in view.blocks.values() if version.size)
    if n_filled < (FILLED_MIN if view.base is None else OVERRIDES_MIN):
        return False
    return any(version.sequence > newest_snapshot for version in view.blocks.values())


def merged_meta(view: SpanView) -> bytes:
    """Return the version tag of the base that replaces `view`: a digest of the versions that it merges."""
    digest = hashlib.sha256()
    for number in range(BLOCKS_PER_SPAN):
        source = view.source(number)
        for field in (b"", b"") if source is None else (source.key, source.meta):
            digest.update(len(field).to_bytes(4, "big") + field)
    return digest.digest()[: block.TOKEN_BYTES]


def is_covered(view: SpanView) -> bool:
    """Return True if the span's base was merged from exactly its present blocks, which are thus redundant."""
    if view.base is None or not view.blocks:
        return False
    return view.base.meta == merged_meta(SpanView(view.blocks.values()))


def undo_merge(view: SpanView, other: SpanView) -> SpanView:
    """If the base of `view` was merged from `other`, express `view` in the versions of `other`.

    The result has the same content as `view`, so a comparison with `other` finds only the later writes.
    """
    if view.base is None or not other.blocks:
        return view
    has_same_base = other.base is not None and other.base.meta == view.base.meta
    if not (is_covered(other) if has_same_base else view.base.meta == merged_meta(other)):
        return view
    return SpanView([*([other.base] if other.base else ()), *(other.blocks | view.blocks).values()])
