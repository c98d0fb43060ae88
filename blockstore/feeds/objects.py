"""The changes of a bucket, from its listing and from the entries of a log."""

from __future__ import annotations

from typing import Final

from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.codec import feed
from blockstore.codec.messages import Entry, FeedPage, ListKeys, SubscriptionState
from blockstore.codec.versions import decode_stamp
from blockstore.feeds.cursor import ChangeBatch
from blockstore.ids import VolumeId
from blockstore.models.bucket import info_of, name_of
from blockstore.models.feed import FeedChange, FeedKind, Mark, Receipt

KINDS: Final[tuple[FeedKind, ...]] = ("added", "changed", "removed", "attributes")
PAGE_KEYS: Final = 1_000


class ObjectChanges:
    """The source for one log."""

    def __init__(self) -> None:
        self._listed_from: bytes | None = None
        self._skipped: set[bytes] = set()  # The keys that had changed before the listing reached them.

    async def list_existing(
        self, session: VolumeSession, subscription: SubscriptionState, cursor: bytes, timeout: TimeLimit
    ) -> ChangeBatch:
        """List the live bucket, without the objects whose last change is in the log."""
        op = ListKeys(subscription.spec.prefix, after=cursor, limit=PAGE_KEYS)
        page = await session.fetch_page(op, timeout)
        while page.more and not page.entries:  # A page can consist of deleted keys.
            page = await session.fetch_page(ListKeys(op.prefix, limit=PAGE_KEYS, start=page.next), timeout)
        self._listed_from = cursor if self._listed_from is None else self._listed_from
        self._skipped.update(entry.key for entry in page.entries if entry.sequence > subscription.started)
        changes = [
            _describe_existing(session.volume, entry)
            for entry in page.entries
            if subscription.since < entry.sequence < subscription.started
        ]
        return ChangeBatch(changes, Mark(page.entries[-1].key if page.more else None, 0))

    async def translate(self, session: VolumeSession, page: FeedPage, timeout: TimeLimit) -> ChangeBatch:
        changes, volume, mark = list[FeedChange](), session.volume, Mark(None, page.position)
        for position, packed in enumerate(page.entries, page.position + 1):
            entry = feed.decode_feed_entry(packed)
            key, sequence, mark = entry.key, entry.sequence, Mark(None, position, entry.sequence)
            info = None if entry.meta is None else info_of(key, sequence, entry.meta, entry.size, entry.crc)
            name, version = name_of(key) if info is None else info.name, _format_version(entry.version)
            kind = "added" if entry.is_unlisted and info and not self._has_listed(key) else KINDS[entry.kind]
            changes.append(FeedChange(volume, Receipt(mark), kind, name, sequence, entry.time, info, version))
        return ChangeBatch(changes, mark)

    def _has_listed(self, key: bytes) -> bool:
        return self._listed_from is not None and key > self._listed_from and key not in self._skipped


def _describe_existing(volume: VolumeId, entry: Entry) -> FeedChange:
    info, version = info_of(entry.key, entry.sequence, entry.meta, entry.size, entry.crc), feed.NO_VERSION
    if entry.stamp:
        stamp = decode_stamp(entry.stamp, entry.sequence)
        version = feed.NULL_VERSION if stamp.is_null else stamp.id
    receipt = Receipt(Mark(entry.key, 0))
    return FeedChange(
        volume, receipt, "added", info.name, entry.sequence, info.modified, info, _format_version(version)
    )


def _format_version(version: int) -> str | None:
    if version == feed.NO_VERSION:
        return None
    return "null" if version == feed.NULL_VERSION else f"{version:016x}"
