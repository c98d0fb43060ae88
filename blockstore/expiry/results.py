"""The results of an expiry pass and of undoing one."""

from __future__ import annotations

import msgspec

from blockstore.public import public


@public("blockstore")
class Expired(msgspec.Struct, frozen=True):
    """The result of `Bucket.expire`. In a dry run, the counts describe what is due.

    Attributes:
        objects: The number of deleted objects.
        bytes: Their total size. Snapshots that contain them keep the space in use.
        uploads: The number of aborted multipart uploads.
        by_time_alone: How many of the objects an earlier release wrote. Their age is that of `modified`.
        skipped: The number of due objects and versions that changed, or were left for the next pass.
        undo_snapshot: The snapshot that keeps the deleted objects for `Bucket.undo_expiry`, or `""`.
        stopped: True if the pass ended early because the rules changed or an undo began.
        versions: The number of permanently deleted noncurrent versions, without delete markers.
        version_bytes: Their total size.
        markers: The number of removed delete markers.
        locked: The number of due versions that stay because of a retention or a legal hold.
    """

    objects: int = 0
    bytes: int = 0
    uploads: int = 0
    by_time_alone: int = 0
    skipped: int = 0
    undo_snapshot: str = ""
    stopped: bool = False
    versions: int = 0
    version_bytes: int = 0
    markers: int = 0
    locked: int = 0


@public("blockstore")
class ExpiryUndone(msgspec.Struct, frozen=True):
    """The result of `Bucket.undo_expiry`. In a dry run, it describes what would happen.

    Attributes:
        objects: The number of restored objects.
        skipped: The number of expired objects that were not restored because their name is in use again.
        disabled_rules: The IDs of the rules that were disabled.
        snapshots: The names of the undo snapshots that held the restored and skipped objects.
    """

    objects: int = 0
    skipped: int = 0
    disabled_rules: tuple[str, ...] = ()
    snapshots: tuple[str, ...] = ()


@public("blockstore")
class ExpiryStatus(msgspec.Struct, frozen=True):
    """The result of `Bucket.expiry_status`.

    Attributes:
        confirmed: False if the bucket has rules that delete nothing until `Bucket.confirm_rules` is called.
        last_run: The Unix time of the last pass, or None.
        last_objects: The number of objects that the last pass deleted.
        last_error: The reason why the last pass failed, or `""`.
        last_versions: The number of noncurrent versions that the last pass deleted.
        last_markers: The number of delete markers that it removed.
    """

    confirmed: bool
    last_run: float | None = None
    last_objects: int = 0
    last_error: str = ""
    last_versions: int = 0
    last_markers: int = 0
