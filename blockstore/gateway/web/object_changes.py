"""Deleting and restoring one object, conditional on the state that the user confirmed.

A confirmation page carries a token that identifies the bucket, the current version and the snapshot that it
showed. The change is refused unless the token still matches, and is then sent as one atomic request that is
conditional on that version. Names alone would not do, because buckets and snapshots can be recreated.
"""

from __future__ import annotations

import time
from dataclasses import dataclass

from blockstore.api.objects.copying import supports_key_mutations
from blockstore.codec.messages import ABSENT, ChangeKeys, Delete, KeyMutation
from blockstore.errors import InvalidRequest, NotFound, PreconditionFailed
from blockstore.gateway.objects.buckets import OpenBucket
from blockstore.gateway.web.urls import WebPath
from blockstore.models.bucket import ObjectInfo, crc_of_etag, encode_meta, key_of
from blockstore.models.s3_checksums import find_checksum, with_checksum


@dataclass(frozen=True, slots=True)
class ObjectChange:
    """A deletion or restore, as its confirmation page shows it."""

    web_path: WebPath
    volume: int
    current: ObjectInfo | None
    """The version that the change removes, or None if the object does not exist."""
    kept_in: str
    """The newest snapshot that contains `current`, or "" if the change loses it."""
    restored: ObjectInfo | None
    """The version in the snapshot, or None for a deletion."""
    at: int
    """The sequence number of the snapshot, or 0 for a deletion."""

    @property
    def expected(self) -> int:
        """The condition under which the change is applied."""
        return ABSENT if self.current is None else self.current.sequence

    @property
    def token(self) -> str:
        """A value that differs whenever the change would remove or restore something else."""
        return f"{self.volume}.{self.expected}.{self.at}.{self.kept_in != '':d}"


async def fetch_change(bucket: OpenBucket, web_path: WebPath) -> ObjectChange:
    """Describe the restore of a file in a snapshot, or the deletion of a current file.

    Raises:
        NotFound: The file or the snapshot does not exist.
    """
    restored, at = None, 0
    if web_path.snapshot:
        snapshot = await bucket.bucket.at(web_path.snapshot)
        restored, at = await snapshot.stat(web_path.name), snapshot.sequence
    newest = (await bucket.bucket.log(web_path.name))[0]
    current = newest.info if newest.is_current else None
    if current is None and restored is None:
        raise NotFound(f"object {web_path.name!r}", "object", web_path.name)
    kept_in = "" if current is None else newest.last_snapshot
    return ObjectChange(web_path, bucket.session.volume, current, kept_in, restored, at)


async def apply_change(bucket: OpenBucket, web_path: WebPath, token: str) -> ObjectChange:
    """Delete or restore the file, and return what was changed.

    A restore keeps all metadata but sets a new modification time, so that caches and sync tools notice it.

    Raises:
        PreconditionFailed: The state is not the one that `token` identifies. Nothing was changed.
        NotFound: The file or the snapshot does not exist. Nothing was changed.
        Unavailable: The change may or may not have been applied.
    """
    change, session, key = await fetch_change(bucket, web_path), bucket.session, key_of(web_path.name)
    if change.token != token:
        raise PreconditionFailed(
            f"Object {web_path.name!r} has changed since the confirmation page was loaded."
        )
    if change.restored is None:
        await session.request(Delete(key, change.expected), None)
    elif await supports_key_mutations(session, None):
        mutation = KeyMutation(
            key, _encode_as_new(change.restored), expected=change.expected, source=key, at=change.at
        )
        await session.request(ChangeKeys((mutation,)), None)
    else:
        raise InvalidRequest("Restoring in the web UI requires that no node runs release 0.1.0.")
    return change


def _encode_as_new(info: ObjectInfo) -> bytes:
    """Encode a version's metadata with the current time, to which its S3 checksum must be bound again."""
    metadata, crc, now = info.metadata, crc_of_etag(info.etag), time.time()
    if checksum := find_checksum(metadata, crc, info.modified):
        metadata = with_checksum(metadata, checksum, crc, now)
    return encode_meta(metadata, now)
