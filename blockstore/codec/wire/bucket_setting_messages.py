"""Messages for the S3 settings of buckets.

`messages.py` states the rules for all messages and re-exports these.
"""

from __future__ import annotations

from blockstore.codec.wire.general_messages import Request, WireStruct
from blockstore.ids import RequestId, VolumeId

OWNERSHIP_SETTING, ACCESS_BLOCK_SETTING = "ownership", "public-access-block"
SETTING_NAMES = ("acl", "cors", OWNERSHIP_SETTING, "policy", ACCESS_BLOCK_SETTING, "tags")
RESTRICTING_SETTINGS = (OWNERSHIP_SETTING, ACCESS_BLOCK_SETTING)
"""The settings that can forbid public access (`codec/access_blocks.py`)."""
ACCESS_SETTINGS = ("acl", "policy")
"""The settings that can make a bucket public."""
EDITABLE_SETTINGS = ("tags",)
"""The settings that the role `edit` may change. All others need `write`."""
SETTING_BYTES_MAX = 48 * 1_024
"""The largest value. It fits into one Raft command together with its audit event."""


class BucketSettingView(WireStruct, frozen=True):
    name: str
    value: str  # JSON text. Nodes interpret only that of `RESTRICTING_SETTINGS`.
    is_disabled: bool


class BucketSettings(WireStruct, frozen=True, tag=201):
    """All settings of one bucket at a control plane revision, sorted by name."""

    revision: int
    settings: tuple[BucketSettingView, ...]


class FetchBucketSettings(Request[BucketSettings], frozen=True, tag=200):
    """A request for a bucket's current settings. Fails with NotFound unless `bucket` names `volume`."""

    bucket: str
    volume: VolumeId


class SetBucketSetting(Request[BucketSettings], frozen=True, tag=202):
    """A request to replace or delete one setting. Fails with NotFound unless `bucket` names `volume`."""

    bucket: str
    volume: VolumeId
    name: str
    value: str | None  # None deletes the setting.
    request: RequestId
    is_disabled: bool = False
    access_key: str = ""  # as in `VolumeCall`
