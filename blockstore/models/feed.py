"""The public values of a change feed."""

from __future__ import annotations

import os
from typing import Literal, NamedTuple

import msgspec

from blockstore.codec.feed import is_temporary
from blockstore.codec.messages import SubscriptionState
from blockstore.ids import VolumeId
from blockstore.models.bucket import ObjectInfo
from blockstore.public import public

FeedKind = Literal["added", "changed", "removed", "attributes", "renamed"]


class Mark(NamedTuple):
    """How far a consumer has come, with the fields of `ConfirmFeed`."""

    cursor: bytes | None
    position: int
    sequence: int = 0


class Receipt:
    """Whether a change is handled, and the mark that it completes together with all earlier ones."""

    __slots__ = ("is_done", "mark")

    def __init__(self, mark: Mark | None, *, is_done: bool = False) -> None:
        self.mark, self.is_done = mark, is_done


@public("blockstore")
class FeedChange:
    """A change that `watch` reports. The object may have changed again since.

    Attributes:
        kind: `"added"`, `"changed"`, `"removed"`, or `"attributes"` if only metadata, tags or locks changed.
            File trees also have `"renamed"`.
        name: The object's name, or the absolute path in a file tree at the time of the change.
        sequence: The sequence number of the write. The changes of a batch share one.
        time: The Unix time of the change.
        info: The object's attributes after the change, or None if it was removed or in a file tree.
        version_id: In a versioned bucket, the ID of the new version or delete marker. Otherwise None.
        was: The previous path of a rename. Otherwise None.
        is_directory: True if the path is a directory.
        is_closed: False if the file's writer has not closed it for five minutes.
        stat: In a file tree, the status after the change. None if the path was removed, and sometimes for a
            directory or hard link that is gone by now.
    """

    __slots__ = ("_receipt", "_volume", "info", "kind", "name", "sequence", "time", "version_id")

    was: str | None = None
    is_directory: bool = False
    is_closed: bool = True
    stat: os.stat_result | None = None

    def __init__(
        self,
        volume: VolumeId,
        receipt: Receipt,
        kind: FeedKind,
        name: str,
        sequence: int,
        time: float,
        info: ObjectInfo | None,
        version_id: str | None,
    ) -> None:
        self._volume, self._receipt = volume, receipt
        self.kind, self.name, self.sequence, self.time = kind, name, sequence, time
        self.info, self.version_id = info, version_id

    @property
    def id(self) -> str:
        """A text that identifies the change within its store, also when it is delivered again."""
        return f"{self._volume}-{self.sequence}-{self.name}"

    def confirm(self) -> None:
        """Mark the change as handled. Any thread or task may call this, and it does not block.

        The feed stores the confirmation once all earlier changes are confirmed too, while it is being
        iterated or when it is closed.
        """
        self._receipt.is_done = True

    def __repr__(self) -> str:
        return f"<FeedChange {self.kind} {self.name!r} at sequence {self.sequence}>"


class TreeFeedChange(FeedChange):
    """A change of a file tree. A bucket's changes do not pay for its attributes."""

    @property
    def id(self) -> str:
        """One write can remove a path and add it again, so the kind is part of the ID."""
        return f"{self._volume}-{self.sequence}-{self.kind}-{self.name}"


@public("blockstore")
class Subscription(msgspec.Struct, frozen=True):
    """The state of a subscription.

    Attributes:
        name: The subscription's name.
        prefix: Only names with this prefix are reported.
        consumer: The credential that may read it, besides those with the role `write`.
        webhook: The name of the webhook that receives the changes, or None.
        backlog: The number of changes that are not confirmed.
        backlog_bytes: An estimate of their size in each replica.
        waiting_since: The Unix time since which the backlog has not advanced, or None if there is none.
        is_listing: True until the existing objects are confirmed. The backlog does not count them.
        is_overflowed: True if changes were lost. The consumer gets `FeedOverflow` after the backlog.
        is_temporary: True for a watch without a name.
    """

    name: str
    prefix: str
    consumer: str
    webhook: str | None
    backlog: int
    backlog_bytes: int
    waiting_since: float | None
    is_listing: bool
    is_overflowed: bool
    is_temporary: bool


def subscription_of(state: SubscriptionState) -> Subscription:
    spec, backlog = state.spec, state.end - state.confirmed
    return Subscription(
        spec.name,
        spec.prefix.decode(errors="surrogateescape"),
        spec.consumer,
        spec.webhook or None,
        backlog,
        state.n_bytes,
        state.progressed_at if backlog else None,
        state.cursor is not None,
        state.lost_after is not None,
        is_temporary(spec.name),
    )
