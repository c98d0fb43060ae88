"""The virtual read-only folder `.snapshots/NAME/`, which exposes each snapshot of a bucket.

Objects whose real names start with `.snapshots/` are not reachable through the S3 gateway.
"""

from __future__ import annotations

from typing import Final

from blockstore.gateway.objects.buckets import OpenBucket
from blockstore.gateway.objects.permissions import SNAPSHOT_FOLDER
from blockstore.gateway.s3.errors import S3Error

FOLDER: Final = SNAPSHOT_FOLDER


async def locate(bucket: OpenBucket, name: str) -> tuple[str, int]:
    """Resolve a key to an object name and a snapshot sequence, which is 0 for the current state.

    The owner resolves the name and serves the reads, so a copy can rely on the result.
    """
    if not name.startswith(FOLDER):
        return name, 0
    snapshot, rest = _split(name)
    return rest, await bucket.fetch_sequence(snapshot)


async def locate_indexed(bucket: OpenBucket, name: str) -> tuple[OpenBucket, str, int]:
    """Resolve a key for a read. The returned bucket uses the snapshot's index, if there is one."""
    if not name.startswith(FOLDER):
        return bucket, name, 0
    snapshot, rest = _split(name)
    bucket, at = await bucket.open_snapshot(snapshot)
    return bucket, rest, at


def _split(name: str) -> tuple[str, str]:
    """Split a key in the snapshot folder into the names of the snapshot and the object."""
    snapshot, _, rest = name.removeprefix(FOLDER).partition("/")
    if not rest:
        raise S3Error(
            "NoSuchKey", f"Objects in a snapshot have keys of the form {FOLDER}SNAPSHOT/NAME.", Key=name
        )
    return snapshot, rest


def check_may_change(name: str) -> None:
    """Raise AccessDenied if `name` is inside the read-only snapshot folder."""
    if name.startswith(FOLDER):
        raise S3Error("AccessDenied", f"{FOLDER} contains snapshots and is read-only.")
