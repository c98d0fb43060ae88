"""The version of an object that a conditional write must find when it commits."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

from blockstore.codec.messages import ABSENT, ANY
from blockstore.errors import NotFound, PreconditionFailed, Unavailable
from blockstore.gateway.objects.buckets import OpenBucket
from blockstore.gateway.objects.reading import ObjectDownload, stat_object
from blockstore.models.bucket import is_missing_object

COMMIT_ATTEMPTS_MAX: Final = 8


class ExpectedVersion:
    """The version for which a request's conditions held.

    A change of tags or locks gives an object a new sequence number, but leaves everything that a condition
    can test unchanged. The write then commits against the new number, without sending its data again.
    """

    def __init__(self, bucket: OpenBucket, name: str, version: ObjectDownload | int) -> None:
        """Expect `version`, which may also be ANY or ABSENT."""
        self._bucket, self._name = bucket, name
        self.sequence = version if isinstance(version, int) else version.entry.sequence
        self._validators = None if isinstance(version, int) else _validators_of(version)

    async def commit[T](self, change: Callable[[int], Awaitable[T]], *, is_repeatable: bool = True) -> T:
        """Run `change(sequence)`, and repeat it if it failed only because the object's tags changed.

        Raises:
            PreconditionFailed: The object was replaced or deleted.
            Unavailable: The tags changed during every attempt. Nothing was written.
        """
        if not is_repeatable:
            await self._follow_tag_change()
        for _ in range(COMMIT_ATTEMPTS_MAX if is_repeatable else 1):
            try:
                return await change(self.sequence)
            except PreconditionFailed:
                if not await self._follow_tag_change():
                    raise
        raise Unavailable("The object's tags changed during the write. Retry the request.")

    async def is_current(self) -> bool:
        """Return True if the object is still in the expected state."""
        if self.sequence == ANY:
            return True
        current = await self._fetch_current()
        return self.sequence == ABSENT if current is None else _validators_of(current) == self._validators

    async def _follow_tag_change(self) -> bool:
        """Expect the current version and return True if it is a newer version of the same write."""
        current = None if self._validators is None else await self._fetch_current()
        if current is None or _validators_of(current) != self._validators:
            return False
        previous, self.sequence = self.sequence, current.entry.sequence
        return previous != self.sequence

    async def _fetch_current(self) -> ObjectDownload | None:
        try:
            return await stat_object(self._bucket, self._name)
        except NotFound as error:
            if not is_missing_object(error):
                raise
            return None


def _validators_of(version: ObjectDownload) -> tuple[str, float, int]:
    return version.etag, version.last_modified, version.entry.size
