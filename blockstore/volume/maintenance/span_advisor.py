"""The driver of `merge_budget.py`: it follows a volume's snapshots, writes and disks."""

from __future__ import annotations

from blockstore.models.span_advice import SpanAdvice
from blockstore.volume.journal.owner_context import OwnerContext
from blockstore.volume.maintenance.merge_budget import MergeBudget, WriteCounts, measure_room


class SpanAdvisor:
    def __init__(self, context: OwnerContext) -> None:
        self.budget = MergeBudget()
        self.merged_bytes = 0
        """The bytes that the owner's early merges have written."""
        self._context, self._state = context, context.state

    def observe(self) -> None:
        core = self._context.core
        counts = WriteCounts(core.put_bytes - core.placed_bytes, core.put_bytes + self.merged_bytes)
        self.budget.observe(self._state.snapshot_sequences(), counts)

    def advise(self) -> SpanAdvice:
        """Return what to do with the overridden spans of a device or tree."""
        context, state = self._context, self._state
        is_tree = context.record.kind == "tree"
        is_cloned = bool(state.anchors or state.chunks.foreign)
        self.observe()
        if is_tree and not (state.snapshots or is_cloned):
            return SpanAdvice.MERGE if context.is_space_tight() else SpanAdvice.USUAL
        if not state.snapshots:
            return SpanAdvice.USUAL
        headroom = context.services.headroom_by_disk()
        disks = {disk for placement in state.chunks.in_use for disk in placement.disks} & headroom.keys()
        stored_bytes = state.count_distinct_bytes()
        current_bytes = state.map.usage.n_bytes if state.map.usage.is_known and not is_cloned else 0
        retained_bytes = max(0, stored_bytes - current_bytes)
        room = measure_room([headroom[disk] for disk in disks], context.policy, stored_bytes, retained_bytes)
        if is_tree and is_cloned:  # Its writers cannot tell which bases a clone keeps.
            return SpanAdvice.USUAL if room.below_share > 0 else SpanAdvice.KEEP
        return self.budget.advise(room, is_selective=not is_tree)

    def stats(self) -> dict[str, int | str]:
        """Return the advice for writers. Those of release 0.5 know only `merges_early`."""
        if self._context.record.kind == "bucket":
            return {"merges_early": 0}
        advice = self.advise()
        return {"merges_early": int(advice is SpanAdvice.MERGE), "span_advice": advice.value}
