"""The rules of Object Lock, and of the setting that enables it (invariant 19). The module performs no I/O.

`now` is always a time that a majority of the cluster's clocks has reached, or 0 if none is known.
"""

from __future__ import annotations

import time
from collections.abc import Sequence

from msgspec.structs import replace

from blockstore.codec.files.run_file import StoredVersion
from blockstore.codec.messages import RoleState, VersionStep
from blockstore.codec.versions import COMPLIANCE, Stamp, VersioningSetting, decode_stamp, object_key
from blockstore.codec.wire.role_messages import MIRROR
from blockstore.errors import InvalidRequest, PreconditionFailed, object_locked, read_only_volume
from blockstore.volume.lsm.versioned_map import VersionedMap, have_equal_checksums


def next_setting(
    current: VersioningSetting | None,
    requested: VersioningSetting,
    role: RoleState,
    sequence: int,
    *,
    is_empty: bool,
) -> VersioningSetting:
    """Return the setting after the record with this sequence. `is_empty` means that no version exists."""
    if requested.origin:
        if role.role != MIRROR or role.is_forcing or (current and current.origin != requested.origin):
            raise PreconditionFailed("The bucket is not a mirror of the source's versions.")
    elif role.is_read_only:
        raise read_only_volume(role.role, is_migration=role.is_migration)
    if requested.is_deleting and not is_empty:
        raise object_locked("A bucket with Object Lock cannot be deleted while it has versions.")
    if current is None:
        return replace(requested, origin=requested.origin or sequence, complete_after=role.published)
    if current.is_locked and not requested.is_locked and not is_empty:
        raise object_locked("Object Lock cannot be turned off while the bucket has versions.")
    return replace(requested, origin=current.origin, complete_after=current.complete_after)


def check_not_deleting(setting: VersioningSetting | None) -> None:
    """Refuse a write that no guard would protect."""
    if setting is not None and setting.is_deleting:
        raise object_locked(
            "The bucket is being deleted, so nothing was written. If the deletion was interrupted, repeat "
            "it, or keep the bucket by enabling versioning again (`blockstore bucket versioning NAME on`)."
        )


def check_step(
    setting: VersioningSetting, stamp: Stamp, step: VersionStep, now: float, *, bypasses: bool
) -> None:
    """Raise unless the step may change the version with this stamp."""
    if stamp.is_marker and step.action != "delete":
        raise InvalidRequest("A delete marker has no metadata, retention or legal hold.")
    destroys = step.action in ("delete", "amend")
    if not setting.is_locked:  # A clone inherits stamps, but no lock.
        if not destroys:
            raise InvalidRequest(
                "The bucket does not have Object Lock. Enable it with `blockstore bucket lock`."
            )
        return
    if destroys and stamp.is_held:
        raise object_locked(f"{_describe(step.key, stamp)} has a legal hold.")
    weakens = step.action == "retain" and (step.until < stamp.until or step.mode != stamp.mode)
    is_retained = now < stamp.until and (stamp.mode == COMPLIANCE or not bypasses)
    if is_retained and (destroys or weakens):
        raise object_locked(_describe_retention(step.key, stamp, now))


def protect_mirrored(
    keys: VersionedMap, writes: Sequence[tuple[bytes, StoredVersion]], now: float
) -> list[tuple[bytes, StoredVersion]]:
    """Return the writes of a mirrored record, unless they would lose or weaken a COMPLIANCE version.

    A record may replace such a version only if it also stores it under some key of the same name. That key
    gets the data that the mirror already has, whatever the record carries.
    """
    written = dict(writes)
    destinations = {
        (object_key(key), decode_stamp(version.stamp, 0).id): key for key, version in writes if version.stamp
    }
    for key, _ in writes:
        current = keys.find(key)
        if current is None:
            continue
        stamp = decode_stamp(current.stamp, current.sequence)
        if stamp.mode != COMPLIANCE or stamp.until <= now:
            continue
        destination = destinations.pop((object_key(key), stamp.id), None)
        if destination is None or not _preserves(current, stamp, written[destination]):
            raise object_locked(
                "The mirror has stopped, because the source lacks or has changed a locked version. To go on "
                f"before the lock ends, mirror into a new bucket. {_describe_retention(key, stamp, now)}"
            )
        written[destination] = replace(written[destination], extents=current.extents)
    return list(written.items())


def _preserves(current: StoredVersion, stamp: Stamp, replacement: StoredVersion) -> bool:
    new = decode_stamp(replacement.stamp, 0)
    allowed = stamp._replace(until=max(stamp.until, new.until), is_held=new.is_held)
    return new == allowed and have_equal_checksums(current, replacement)


def _describe(key: bytes, stamp: Stamp) -> str:
    version = "null" if stamp.is_null else f"{stamp.id:016x}"
    return f"Version {version} of {object_key(key).decode(errors='backslashreplace')!r}"


def _describe_retention(key: bytes, stamp: Stamp, now: float) -> str:
    mode = "COMPLIANCE" if stamp.mode == COMPLIANCE else "GOVERNANCE"
    date = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(stamp.until))
    text = f"{_describe(key, stamp)} is locked in {mode} mode until {date}."
    return text if now else f"{text} No lock ends while a majority of the cluster's clocks is unreachable."
