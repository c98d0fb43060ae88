"""Space accounting of a chunk table: candidates for reclaiming, and the bytes that clones retain.

Every query reads the page summaries (`indexes.py`) and visits single chunks only where a summary does not
answer it.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping

from blockstore.ids import ChunkId
from blockstore.placement.policy import Policy
from blockstore.volume.chunks.chunk_map import ChunkMap, PageKey
from blockstore.volume.chunks.entry import OPEN, RUN, ChunkEntry, layouts_of
from blockstore.volume.chunks.indexes import PageSummary

Selector = Callable[[PageSummary, Mapping[int, ChunkEntry]], Iterable[int]]
"""A function that returns the numbers of a page's candidates, given its summary and entries."""


class SpaceIndex:
    """The page summaries of a table's sealed chunks. Queries also cover the `open_chunks`."""

    def __init__(self, chunks: ChunkMap[ChunkEntry], open_chunks: Mapping[ChunkId, ChunkEntry]) -> None:
        self.summaries: dict[PageKey, PageSummary] = {}
        self._chunks, self._open = chunks, open_chunks

    def add(self, chunk: ChunkId, entry: ChunkEntry) -> None:
        """Add a sealed chunk."""
        key = self._chunks.page_key(chunk)
        summary = self.summaries.get(key)
        if summary is None:
            summary = self.summaries[key] = PageSummary(entry.opened)
        summary.add(chunk.number, entry)

    def remove(self, chunk: ChunkId, entry: ChunkEntry) -> None:
        """Remove a sealed chunk whose entry has not changed since it was added."""
        key = self._chunks.page_key(chunk)
        summary = self.summaries[key]
        summary.remove(chunk.number, entry)
        if not summary.n_chunks:
            del self.summaries[key]

    def candidates(self, select: Selector, retained_through: int) -> Iterator[tuple[ChunkId, ChunkEntry]]:
        """Yield the selected chunks that no clone retains."""
        for key, summary in self.summaries.items():
            if summary.last_opened > retained_through:
                page = self._chunks.pages[key]
                for number in select(summary, page):
                    if page[number].opened > retained_through:
                        yield ChunkId(key[0], key[1], number), page[number]

    def live_bytes(self) -> int:
        """Return the bytes that the current state or a snapshot refers to. Each extent counts once."""
        n_sealed = sum(sum(summary.live_bytes.values()) for summary in self.summaries.values())
        return n_sealed + sum(entry.distinct_bytes for entry in self._open.values())

    def doubtful_bytes(self) -> int:
        """Return the part of `live_bytes` that a census may show to be garbage."""
        holders: list[PageSummary | ChunkEntry] = [*self.summaries.values(), *self._open.values()]
        return sum(holder.doubtful_bytes for holder in holders)

    def bytes_under_other_policy(self, policy: Policy, retained_through: int) -> int:
        """Return the live bytes in the chunks of another policy that no clone retains."""
        layouts, n_bytes = layouts_of(policy), 0
        entries = list(self._open.values())
        for key, summary in self.summaries.items():
            if summary.first_opened > retained_through:
                n_bytes += sum(n for layout, n in summary.live_bytes.items() if layout not in layouts)
            elif summary.last_opened > retained_through:
                entries += self._sealed_on(key)
        return n_bytes + sum(
            entry.distinct_bytes
            for entry in entries
            if entry.opened > retained_through and entry.layout not in layouts
        )

    def retained(self, retained_through: int) -> tuple[int, int]:
        """Return the number and the unused bytes of the chunks opened up to the sequence."""
        n_chunks = n_bytes = 0
        entries = list(self._open.values())
        for key, summary in self.summaries.items():
            if summary.last_opened <= retained_through:
                n_chunks += summary.n_chunks
                n_bytes += summary.unused_bytes
            elif summary.first_opened <= retained_through:
                entries += (page := list(self._sealed_on(key)))
                summary.last_opened = max(entry.opened for entry in page)  # Released chunks may be gone.
        retained = [entry for entry in entries if entry.opened <= retained_through]
        return n_chunks + len(retained), n_bytes + sum(entry.unused_bytes for entry in retained)

    def data_opened_to(self, ends: Iterable[int]) -> int:
        """Return the sum, over the sequences `ends`, of the user data in the chunks opened up to each."""
        ordered = sorted(ends)
        if not ordered:
            return 0

        def n_ends_from(opened: int) -> int:
            return len(ordered) - bisect_left(ordered, opened)

        n_bytes = 0
        entries = list(self._open.values())
        for key, summary in self.summaries.items():
            n_ends = n_ends_from(summary.first_opened)
            if n_ends == n_ends_from(summary.last_opened):
                n_bytes += n_ends * summary.data_bytes
            else:
                entries += self._sealed_on(key)
        return n_bytes + sum(entry.data_bytes * n_ends_from(entry.opened) for entry in entries)

    def _sealed_on(self, key: PageKey) -> Iterator[ChunkEntry]:
        return (entry for entry in self._chunks.pages[key].values() if entry.length != OPEN)


def packing_selector(policy: Policy, *, journals_too: bool) -> Selector:
    """Return a selector for sparse chunks, chunks of another policy and, optionally, journal chunks."""
    layouts = frozenset(layouts_of(policy))

    def select(summary: PageSummary, page: Mapping[int, ChunkEntry]) -> Iterable[int]:
        numbers = summary.sparse | summary.journals if journals_too else summary.sparse
        if layouts.issuperset(summary.live_bytes):
            return numbers
        return numbers | {
            number: None
            for number, entry in page.items()
            if entry.live_bytes > 0
            and entry.length != OPEN
            and entry.purpose != RUN
            and entry.layout not in layouts
        }

    return select
