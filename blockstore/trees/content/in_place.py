"""Planning of overwrites that do not increase a tree's usage (`models/tree_blocks.py`).

A layout is fetched after the span's head. The commit is conditional on that head or on the inode, so it fails
if the layout has changed since.
"""

from __future__ import annotations

from collections.abc import Sequence

from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.codec.messages import ABSENT
from blockstore.models.tree import SPAN_BYTES, Inode, block_key, span_key
from blockstore.models.tree_blocks import (
    InodeLocation,
    SpanHead,
    SpanLayout,
    SpanPlan,
    SpanSlice,
    blocks_in,
    find_layout,
    is_replaced,
)

SPANS_IN_PLACE_MAX = 2
"""Spans per commit. Each may change all of its blocks, and together they must fit `CHANGE_KEYS_MAX`."""


def overwrites_part(inode: Inode, plan: SpanPlan) -> bool:
    """Return True if the plan overwrites some, but not all, of an existing span."""
    if plan.span and plan.head.sequence == ABSENT:
        return False
    starts_inside = any(plan.span * SPAN_BYTES + at < inode.size for at, _ in plan.parts)
    return starts_inside and not is_replaced(inode, plan.span, plan.parts)


async def fetch_layout(
    session: VolumeSession, location: InodeLocation, span: int, head: SpanHead, timeout: TimeLimit
) -> SpanLayout:
    """Return the stored lengths of a span's base and blocks."""
    data, numbers = location.inode.data, blocks_in(head.bits)
    keys = [span_key(data, span) if span else location.key, *(block_key(data, span, n) for n in numbers)]
    results = await session.look_up_many(keys, [(0, 0)] * len(keys), 0, timeout, len(keys), want_meta=True)
    base_bytes, *lengths = (0 if result is None else result.size for result in results)
    return SpanLayout(base_bytes, dict(zip(numbers, lengths, strict=True)))


async def plan_in_place(
    session: VolumeSession,
    location: InodeLocation,
    plans: Sequence[SpanPlan],
    timeout: TimeLimit,
    *,
    may_have_blocks: bool,
) -> list[SpanPlan]:
    """Return the plans for the next commit, with partial overwrites turned into rewrites in place."""
    result = list(plans)
    if not any(overwrites_part(location.inode, plan) for plan in plans):
        return result
    del result[SPANS_IN_PLACE_MAX:]
    for index, plan in enumerate(result):
        if overwrites_part(location.inode, plan):
            old = await fetch_layout(session, location, plan.span, plan.head, timeout)
            whole = SpanSlice(plan.span, 0, min(location.inode.size - plan.span * SPAN_BYTES, SPAN_BYTES))
            layout = find_layout(old, plan.parts, may_have_blocks=may_have_blocks)
            result[index] = plan._replace(blocks=(), ranges_to_read=[whole], layout=layout)
    return result
