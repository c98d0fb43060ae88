"""Validation and authorization of the requests for object versions. The module performs no I/O."""

from __future__ import annotations

from blockstore.codec.messages import (
    ANY,
    FIND_VERSIONS_MAX,
    FIRST_VISIBLE_KEY,
    NEWEST_ID,
    VERSION_KEYS,
    ChangeVersions,
    FindVersions,
    ListVersions,
    VersionStep,
    WriteMirroredVersions,
)
from blockstore.codec.versions import (
    RETAINED_UNTIL_MAX,
    decode_stamp,
    is_head,
    is_null_slot,
    is_valid_retention,
    marker_slot,
    null_slot,
    object_key,
    split_version_key,
)
from blockstore.config import BATCH_BYTES_MAX, BATCH_KEYS_MAX
from blockstore.errors import InvalidRequest

NAME_BYTES_MAX = 1_024
ACTIONS = ("mark", "delete", "amend", "retain", "hold", "release")


def check_version_key(key: bytes) -> None:
    """Raise `InvalidRequest` unless a version of some object can have this key."""
    name = object_key(key)
    is_known = key in (name, marker_slot(name), null_slot(name)) or split_version_key(key) is not None
    _require(is_known and _is_name(name), "the key does not belong to a version of an object")


def check_steps(op: ChangeVersions, meta_bytes_max: int) -> None:
    """Raise `InvalidRequest` unless the steps are well formed and independent of each other."""
    _require(0 < len(op.steps) <= BATCH_KEYS_MAX, f"it must change 1 to {BATCH_KEYS_MAX:,} versions")
    claimed: list[bytes] = []
    for step in op.steps:
        _require(step.action in ACTIONS, f"the action {step.action[:40]!r} is unknown")
        check_version_key(step.key)
        _require(is_valid_retention(step.mode, step.until), "the retention's mode or date is not valid")
        _require(len(step.meta) <= meta_bytes_max, "the metadata is too long")
        _require(bool(step.meta) == (step.action == "amend"), "only new metadata can amend a version")
        claimed += _claimed_keys(step)
    _require(len(set(claimed)) == len(claimed), "it changes a version twice")
    n_bytes = sum(len(step.key) + len(step.successor) + len(step.meta) for step in op.steps)
    _require(n_bytes <= BATCH_BYTES_MAX, "the batch is too large")


def _claimed_keys(step: VersionStep) -> list[bytes]:
    """Return the existing keys that a step may change."""
    name = object_key(step.key)
    if step.action == "mark":
        _require(step.key == name and not step.successor, "a delete marker needs only a name")
        return [name, marker_slot(name), null_slot(name)]
    _require(step.expected != ANY, "a change of a version must be conditional")
    if not step.successor:
        return [step.key]
    check_version_key(step.successor)
    is_valid = step.action == "delete" and is_head(step.key) and object_key(step.successor) == name
    _require(is_valid, "only a version of the same object can succeed a deleted current version")
    return [name, marker_slot(name), step.successor]


def find_destructive_action(op: ChangeVersions) -> str:
    """Describe the part of the request that the role `edit` may not send, or return "" if there is none."""
    if op.bypasses:
        return "bypassing GOVERNANCE retention"
    for step in op.steps:
        if step.action == "release":
            return "releasing a legal hold"
        if step.action == "delete":
            return "deleting a version"
        if step.action == "amend" and not is_head(step.key):
            return "changing a noncurrent version"
    return ""


def check_mirrored_stamps(op: WriteMirroredVersions) -> None:
    """Raise `InvalidRequest` unless every version lies under a key at which a lookup by its ID finds it."""
    _require(
        len(op.stamps) == len(op.sequences) == len(op.mutations), "each key needs a sequence and a stamp"
    )
    _require(not op.conditions and not op.bounds, "a mirrored write cannot depend on other keys")
    for mutation, packed in zip(op.mutations, op.stamps, strict=True):
        key = mutation.key
        check_version_key(key)
        is_deletion = mutation.meta is None and not mutation.source
        if is_deletion or not packed:
            _require(not packed and (is_deletion or key >= FIRST_VISIBLE_KEY), "a version lacks its stamp")
            continue
        stamp = decode_stamp(packed, 0)
        if (numbers := split_version_key(key)) is not None:
            fits = numbers[0] == stamp.id and numbers[1] <= op.until
        else:
            fits = stamp.is_null if is_null_slot(key) else stamp.is_marker == key.startswith(VERSION_KEYS)
        is_dated = 0 <= stamp.created <= RETAINED_UNTIL_MAX and is_valid_retention(stamp.mode, stamp.until)
        _require(fits and is_dated and 0 < stamp.id <= op.until, "a version's stamp does not fit its key")


def check_version_read(op: ListVersions | FindVersions) -> None:
    """Raise `InvalidRequest` if a name or an ID is out of range."""
    if isinstance(op, ListVersions):
        is_valid = b"\0" not in op.prefix + op.name and 0 <= op.id <= NEWEST_ID
    else:
        is_valid = len(op.versions) <= FIND_VERSIONS_MAX and all(
            _is_name(name) and 0 <= version_id <= NEWEST_ID for name, version_id in op.versions
        )
    _require(is_valid, "a name or a version ID is not valid")


def _is_name(name: bytes) -> bool:
    return 0 < len(name) <= NAME_BYTES_MAX and b"\0" not in name


def _require(condition: bool, reason: str) -> None:
    if not condition:
        raise InvalidRequest(f"Invalid request from the client: {reason}.")
