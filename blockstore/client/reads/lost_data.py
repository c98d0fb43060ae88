"""Telling a chunk that is lost from one whose nodes are only unavailable.

Both make a read fail with `QuorumLost`. The client's locations and view may be out of date, so only the
chunk's owner can confirm a loss. Without that confirmation, the read is retried until its deadline.
"""

from __future__ import annotations

from collections.abc import Mapping

from blockstore.chunk.node_table import NodeTable
from blockstore.client.owner_session import OwnerSession
from blockstore.codec.messages import ChunkReport, ExplainChunks, Placement
from blockstore.config import ATTEMPT_SECONDS
from blockstore.errors import BlockStoreError, Corrupt, QuorumLost, data_of
from blockstore.ids import ChunkId
from blockstore.runtime.deadlines import Deadline

CHECK_SECONDS = 1.0
"""The time for which a read must keep failing before the owner is asked, and between further questions."""

LOST_ADVICE = (
    "If files of a disk were moved away, put them back. Otherwise, restore the data from a backup. "
    "`blockstore cluster status` lists affected volumes."
)


def is_lost(report: ChunkReport, k: int, nodes: NodeTable, now: float) -> bool:
    """Return True if no retry can read a range that the chunk's members have just failed to deliver.

    That is so if fewer than `k` fragments are on disks of the cluster, or if all of those are damaged and
    their nodes respond. A disk that is only treated as lost is still a member, and may return.
    """
    remaining = [
        fragment
        for fragment in report.fragments
        if fragment.state not in ("missing", "lost") or nodes.address_of_disk(fragment.disk) is not None
    ]
    return len(remaining) < k or all(
        fragment.state == "damaged" and nodes.is_healthy(fragment.disk, now) for fragment in remaining
    )


class LossCheck:
    """The check for lost chunks during the retries of one read."""

    def __init__(self, session: OwnerSession, key: bytes, deadline: Deadline) -> None:
        self._session, self._key, self._deadline = session, key, deadline
        self._due = session.cluster.caller.now() + CHECK_SECONDS

    async def on_failure(self, error: BlockStoreError, placements: Mapping[ChunkId, Placement]) -> None:
        """Raise `Corrupt` if the owner confirms that the chunk that `error` names is lost."""
        nodes, now = self._session.cluster.nodes, self._session.cluster.caller.now()
        if not isinstance(error, QuorumLost) or not self._due <= now < float(self._deadline):
            return
        chunk = error.chunk
        if not isinstance(chunk, ChunkId) or chunk not in placements:
            return
        k = placements[chunk].k
        members = [disk for disk in placements[chunk].disks if nodes.address_of_disk(disk) is not None]
        if len(members) >= k and not all(nodes.is_healthy(disk, now) for disk in members):
            return  # An outage explains the failure.
        self._due = now + CHECK_SECONDS
        reports = await self._fetch_reports(chunk, min(ATTEMPT_SECONDS, float(self._deadline) - now))
        if any(is_lost(report, k, nodes, now) for report in reports):
            loss = Corrupt(data_of(self._key), f"too few fragments of chunk {chunk} are left, so it is lost")
            loss.next_step = LOST_ADVICE
            raise loss

    async def _fetch_reports(self, chunk: ChunkId, timeout: float) -> tuple[ChunkReport, ...]:
        """Return the owner's report on the chunk, or nothing if it is unavailable."""
        session, cluster = self._session, self._session.cluster
        try:
            if chunk.volume != session.volume:  # The request fails unless the chunk is the parent's.
                view = await cluster.fetch_volume(session.name, session.kind, cluster.caller.now() + timeout)
                parent = view.clone_of.partition("@")[0]
                if not parent:
                    return ()
                session = OwnerSession(cluster, parent, session.kind, chunk.volume)
            return (await session.request(ExplainChunks((chunk,)), timeout)).reports
        except BlockStoreError:
            return ()
