"""Measuring a disk's space for the decisions of `workspace.py`."""

from __future__ import annotations

from blockstore.codec.messages import SpaceOffer, SpaceState
from blockstore.errors import BlockStoreError, Busy, NoSpace
from blockstore.ids import NodeId
from blockstore.node.disk.fragment import Fragment
from blockstore.node.disk.inventory import FragmentInventory
from blockstore.node.disk.slots_driver import SlotFiles
from blockstore.node.disk.workspace import MeasuredSpace, Verdict, WorkspaceArbiter


class DiskWorkspace:
    """The workspace of one disk. It is enforced from the first `poll`, whose calls also supply the time."""

    def __init__(self, slots: SlotFiles, inventory: FragmentInventory) -> None:
        self._slots, self._inventory = slots, inventory
        self._arbiter = WorkspaceArbiter()
        self._now = 0.0
        self._n_sharing = 0
        self._has_deleted = False

    @property
    def is_short(self) -> bool:
        return self._arbiter.is_short and not self._slots.is_gone

    @property
    def is_full(self) -> bool:
        return self.is_short and self._arbiter.is_full(self._measure(), self._now)

    def poll(self, now: float, n_sharing: int) -> None:
        """Measure the disk, which is one of `n_sharing` on its file system."""
        self._n_sharing = n_sharing
        self._advance(now)
        self._measure()

    def exchange(self, node: NodeId, offer: SpaceOffer, now: float) -> SpaceState:
        """Accept the offer of an owners' node, and return the disk's space."""
        self._advance(now)
        self._arbiter.on_offer(node, offer, now)
        return self._arbiter.state_for(node, self._measure(), now)

    def _advance(self, now: float) -> None:
        self._now = now
        if self._has_deleted:
            self._has_deleted = False
            self._arbiter.on_deleting(now)

    def note_deletion(self) -> None:
        """Record that fragments of a deleted volume are about to be removed."""
        self._has_deleted = True

    def has_headroom(self, n_bytes: int) -> bool:
        return not self.is_short or self._measure().headroom >= n_bytes

    def find_refusal(self, fragment: Fragment, n_bytes: int) -> BlockStoreError | None:
        """Return the error for a fragment that may not grow by `n_bytes`, or None."""
        if fragment.vital or not self._n_sharing:
            return None
        verdict = self._arbiter.judge(n_bytes, fragment.use, self._measure(), self._now)
        if verdict is Verdict.NO_SPACE or (verdict is Verdict.LATER and self._slots.is_full):
            return NoSpace(self._slots.path(fragment.slot))
        return Busy("the disk is reclaiming space") if verdict is Verdict.LATER else None

    def _measure(self) -> MeasuredSpace:
        total, free, reserve = (n_bytes // (self._n_sharing or 1) for n_bytes in self._slots.measure())
        promised = self._slots.releasing_bytes
        if (running := self._arbiter.find_pass(self._now)) is not None:
            fragments = filter(None, map(self._inventory.by_chunk.get, running.victims))
            promised += int(running.progress * sum(fragment.length for fragment in fragments))
        space = MeasuredSpace(self._inventory.used_bytes + total, free, reserve, promised)
        self._arbiter.observe(space, self._now)
        return space
