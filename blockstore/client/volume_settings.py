"""Reading and changing a volume's settings, and reading its marks.

A node of an earlier release closes the connection on an unknown message, so these requests are sent only once
all nodes have feature level 5. Until then, no volume has settings or marks.
"""

from __future__ import annotations

import enum
from typing import Final

from blockstore.client.owner_session import OwnerSession
from blockstore.client.timeouts import TimeLimit
from blockstore.codec.feature_level import LEVEL_WITH_VOLUME_SETTINGS
from blockstore.codec.messages import (
    EXPIRY_SETTING,
    QUOTA_SETTING,
    ChangeSetting,
    FetchMarks,
    FetchSetting,
    Marks,
)


class AnyValue(enum.Enum):
    """The type of `ANY_VALUE`."""

    ANY_VALUE = enum.auto()


ANY_VALUE: Final = AnyValue.ANY_VALUE
"""The `expected` value of an unconditional change."""

SETTINGS_BY_KIND: Final = {"bucket": (EXPIRY_SETTING, QUOTA_SETTING), "tree": (QUOTA_SETTING,)}
"""The settings that each kind of volume stores."""

_FEATURES: Final = {QUOTA_SETTING: "quotas", EXPIRY_SETTING: "expiry rules"}


async def fetch_setting(session: OwnerSession, name: str, timeout: TimeLimit) -> bytes | None:
    """Fetch the current value of a setting, or None if it is not set."""
    if not await session.cluster.supports_level(LEVEL_WITH_VOLUME_SETTINGS, timeout):
        return None
    return (await session.request(FetchSetting(name), timeout)).value


async def change_setting(
    session: OwnerSession,
    name: str,
    value: bytes | None,
    timeout: TimeLimit,
    *,
    expected: bytes | AnyValue | None = ANY_VALUE,
) -> None:
    """Replace a setting, or remove it if `value` is None. The change is durable and audited on return.

    Args:
        session: The session of the volume.
        name: `quota` or `expiry`.
        value: The new value.
        timeout: The time limit.
        expected: Change the setting only if it has this value. None means that it is not set.

    Raises:
        PreconditionFailed: The setting does not have the expected value. Nothing was changed.
        InvalidRequest: The setting is invalid, or a node runs an older release. Nothing was changed.
        PermissionDenied: The credential's role may not change this setting. Nothing was changed.
        Unavailable: The timeout expired. The change may or may not have happened.
    """
    feature = _FEATURES.get(name, "volume settings")
    await session.cluster.require_level(LEVEL_WITH_VOLUME_SETTINGS, feature, timeout)
    if isinstance(expected, AnyValue):
        await session.request(ChangeSetting(name, value), timeout)
    else:
        await session.request(ChangeSetting(name, value, True, expected), timeout)


async def fetch_marks(session: OwnerSession, timeout: TimeLimit) -> Marks:
    """Fetch the marks of a bucket, which prove since when its versions exist.

    Raises:
        InvalidRequest: A node runs an older release.
    """
    await session.cluster.require_level(LEVEL_WITH_VOLUME_SETTINGS, _FEATURES[EXPIRY_SETTING], timeout)
    return await session.request(FetchMarks(), timeout)
