"""The part of an expiry pass that deletes noncurrent versions and delete markers. It has no undo.

Each deletion is conditional on the listed entry, on the newer versions that its rule keeps, and on the pass's
fence. Memory is bounded by one page.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import aclosing

from msgspec.structs import replace

from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.client.versions import fetch_version_entries, fetch_version_pages, fetch_versioning
from blockstore.codec.messages import NULL_ID, ChangeVersions, Entry, ListVersions, Marks, VersionStep
from blockstore.codec.versions import is_head, object_key
from blockstore.errors import ObjectLocked, PreconditionFailed
from blockstore.expiry.keys import PassStoppedError, fetch_fence
from blockstore.expiry.results import Expired
from blockstore.expiry.rules import Expiry
from blockstore.expiry.undo_log import FENCE_KEY
from blockstore.expiry.versions import DueVersion, VersionSelector, is_marker, plan_version_batches
from blockstore.models.object_history import VersionInfo
from blockstore.objects.versions.reading import version_info_of

OnVersions = Callable[[Sequence[VersionInfo]], None]


class VersionPass:
    """One walk over a bucket's versions. `verify_rules` returns the fence, and is None in a dry run."""

    def __init__(
        self,
        session: VolumeSession,
        verify_rules: Callable[[], Awaitable[int]] | None,
        on_versions: OnVersions | None,
        timeout: TimeLimit,
    ) -> None:
        self._session, self._verify_rules = session, verify_rules
        self._on_versions, self._timeout = on_versions, timeout
        self._has_lock = self._is_versioned = False
        self._result = Expired()

    @property
    def result(self) -> Expired:
        """The counts so far."""
        return self._result

    async def run(self, rules: Iterable[Expiry], marks: Marks, now: float) -> Expired:
        """Delete what is due at the cluster time `now`, and return the counts."""
        setting = await fetch_versioning(self._session, self._timeout)
        if setting is None:
            return self._result
        self._has_lock, self._is_versioned = setting.is_locked, True
        selector = VersionSelector(tuple(rules), marks, now, has_lock=setting.is_locked)
        try:
            for prefix in selector.prefixes():
                pages = fetch_version_pages(self._session, ListVersions(prefix), self._timeout)
                async with aclosing(pages):
                    async for page in pages:
                        await self._expire(selector.select(page))
                await self._expire(selector.finish_name())
        except PassStoppedError:
            self._result = replace(self._result, stopped=True)
        self._result = replace(self._result, locked=self._result.locked + selector.n_locked)
        return self._result

    async def has_null_versions(self, objects: Sequence[Entry]) -> bool:
        """Return True if the expiry of these objects may replace noncurrent null versions.

        This also looks while versioning is enabled, because it can be suspended at any time.
        """
        if self._has_lock or not self._is_versioned:
            return False
        refs = [(object_key(entry.key), NULL_ID) for entry in objects]
        entries = await fetch_version_entries(self._session, refs, self._timeout)
        return any(entry is not None and not is_head(entry.key) for entry in entries)

    async def _expire(self, versions: Iterable[DueVersion]) -> None:
        for batch in plan_version_batches(versions):
            if self._verify_rules is None:
                self._report(batch)
            else:
                await self._delete(batch, await self._verify_rules())

    async def _delete(self, batch: Sequence[DueVersion], fence: int) -> None:
        """Delete a batch. If the owner refuses it, bisect it to skip only the changed or locked versions."""
        steps = tuple(VersionStep("delete", due.entry.key, due.entry.sequence) for due in batch)
        conditions = ((FENCE_KEY, fence), *sorted({newer for due in batch for newer in due.newer}))
        try:
            await self._session.request(ChangeVersions(steps, conditions=conditions), self._timeout)
        except (ObjectLocked, PreconditionFailed) as error:
            is_locked = isinstance(error, ObjectLocked)
        else:
            self._report(batch)
            return
        if await fetch_fence(self._session, self._timeout) != fence:
            raise PassStoppedError
        if middle := len(batch) // 2:
            await self._delete(batch[:middle], fence)
            await self._delete(batch[middle:], fence)
        elif is_locked:
            self._result = replace(self._result, locked=self._result.locked + 1)
        else:
            self._result = replace(self._result, skipped=self._result.skipped + 1)

    def _report(self, batch: Sequence[DueVersion]) -> None:
        result, n_markers = self._result, sum(is_marker(due.entry) for due in batch)
        self._result = replace(
            result,
            versions=result.versions + len(batch) - n_markers,
            version_bytes=result.version_bytes + sum(due.entry.size for due in batch),
            markers=result.markers + n_markers,
        )
        if self._on_versions is not None:
            self._on_versions([version_info_of(due.entry, is_locked=self._has_lock) for due in batch])
