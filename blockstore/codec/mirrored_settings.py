"""The names, values and digests by which two sites compare the settings of a volume."""

from __future__ import annotations

import hashlib
from typing import Final

from blockstore.codec.messages import EXPIRY_SETTING, QUOTA_SETTING, SETTING_NAMES, MirroredSetting

SCHEDULE_SETTING: Final = "schedule"
MIRRORED_SETTINGS: Final = (EXPIRY_SETTING, QUOTA_SETTING, SCHEDULE_SETTING, *SETTING_NAMES)
"""The settings in the order in which they are copied. Expiry rules come first, because they delete data."""


def digest_setting(setting: MirroredSetting) -> bytes:
    """Return the digest of a setting, which is empty if it is not set."""
    if setting.value is None:
        return b""
    return hashlib.sha256(bytes([setting.is_disabled]) + setting.value).digest()


def join_schedule(keep: str, zone: str, minute: int) -> MirroredSetting:
    """Return a snapshot schedule as a setting."""
    return MirroredSetting(SCHEDULE_SETTING, f"{minute}\n{zone}\n{keep}".encode())


def split_schedule(value: bytes) -> tuple[str, str, int]:
    """Return the arguments of `join_schedule`, or raise ValueError."""
    minute, zone, keep = value.decode().split("\n", 2)
    return keep, zone, int(minute)
