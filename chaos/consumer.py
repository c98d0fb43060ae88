"""A subscription's consumer, which must receive every acknowledged write of a bucket in order."""

from __future__ import annotations

import trio

from blockstore import aio
from blockstore.errors import BlockStoreError
from chaos.history import BucketHistory

SUBSCRIPTION = "chaos"
LIFETIME_SECONDS = 7.0
"""The consumer is then abandoned without its last confirmations, as in a crash."""


class FeedConsumer:
    def __init__(self, bucket: aio.Bucket, history: BucketHistory) -> None:
        self._bucket, self._history = bucket, history
        self._sizes: dict[str, dict[str, int | None]] = {}  # By the name and the change's ID.
        self._is_stopping = False

    async def subscribe(self) -> None:
        await self._bucket.create_subscription(SUBSCRIPTION)

    def stop(self) -> None:
        self._is_stopping = True

    async def run(self) -> None:
        while not self._is_stopping:
            with trio.move_on_after(LIFETIME_SECONDS):
                if not await self._consume():
                    return

    async def _consume(self) -> bool:
        """Receive changes until there is a pause. Return False after an error."""
        try:
            async for change in self._bucket.watch(subscription=SUBSCRIPTION, idle_timeout=1.0):
                size = None if change.info is None else change.info.size
                self._sizes.setdefault(change.name, {})[change.id] = size
        except BlockStoreError as error:
            self._history.violations.append(f"the subscription failed: {error!r}")
            return False
        return True

    async def verify(self) -> None:
        """Compare each object's changes with its versions. A failed write is a violation by itself."""
        await self._consume()
        for name, register in self._history.registers.items():
            written = [register.sizes[version] for version in range(1, register.asked + 1)]
            if (received := list(self._sizes.get(name, {}).values())) != written:
                self._history.violations.append(
                    f"the {len(received)} changes of {name} in the feed differ from its {len(written)} writes"
                )
