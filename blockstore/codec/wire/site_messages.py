"""Messages for mirroring a whole site and the settings of its volumes.

`messages.py` states the rules for all messages and re-exports these.
"""

from __future__ import annotations

from blockstore.codec.wire.general_messages import Ok, Request, WireStruct
from blockstore.ids import RequestId, VolumeId


class SiteRule(WireStruct, frozen=True):
    """The options with which every new volume of a peer is mirrored."""

    interval_seconds: float
    policy: str = ""  # Empty for the cluster's default.
    delete_snapshots_after: float | None = None


class SiteState(WireStruct, frozen=True, tag=161):
    """What this cluster has stored about mirroring all volumes of a peer."""

    rule: SiteRule | None = None
    failures: tuple[tuple[str, str], ...] = ()  # The volumes that cannot be mirrored, and why.
    pairings: tuple[tuple[str, VolumeId], ...] = ()  # `remote` and `pending` of each PairingRecord.


class FetchSite(Request[SiteState], frozen=True, tag=160):
    peer: str


class SetSiteRule(Request[Ok], frozen=True, tag=162):
    """A request to mirror the new volumes of a peer, or to stop that if `rule` is None."""

    peer: str
    rule: SiteRule | None
    request: RequestId


class ChangeSite(Request[Ok], frozen=True, tag=163):
    """A step of applying a peer's rule. `control/transactions/site_records.py` describes the actions."""

    peer: str
    action: str  # "create", "pair", "forget" or "report"
    request: RequestId
    remote: str = ""
    kind: str = ""  # For "create".
    volume: VolumeId = VolumeId(0)  # For "pair".
    failures: tuple[tuple[str, str], ...] = ()  # For "report".


class MirroredSetting(WireStruct, frozen=True):
    """One setting of a volume, in a form that both sites can compare."""

    name: str
    value: bytes | None = None  # None if it is not set.
    is_disabled: bool = False  # For expiry rules: they are not confirmed.


class SettingsBase(WireStruct, frozen=True):
    """The base of the three-way comparison of a pair's settings (`mirroring/volumes/settings.py`)."""

    lineage: int = 0
    generation: int = 0  # The last generation in which the volume compared its settings as a mirror.
    digests: tuple[tuple[str, bytes], ...] = ()  # The names and digests of values that may be replaced.
    differing: tuple[str, ...] = ()  # The settings that were left different from the source's.
    source_rules: bytes | None = None  # The digest of the source's expiry rules when they were last compared.


class MirrorSettings(WireStruct, frozen=True, tag=165):
    """A volume's base, and those of its settings that the control plane stores."""

    base: SettingsBase
    revision: int  # The revision that last changed the base, or 0.
    settings: tuple[MirroredSetting, ...]


class FetchMirrorSettings(Request[MirrorSettings], frozen=True, tag=164):
    volume: VolumeId


class ChangeMirrorSettings(Request[Ok], frozen=True, tag=166):
    """A request to store a base, atomically with the control plane's part of one setting.

    Fails with PreconditionFailed if the base has changed since `revision`, or if the control plane stores the
    setting and its digest is not `expected`.
    """

    volume: VolumeId
    revision: int
    base: SettingsBase
    request: RequestId
    setting: MirroredSetting | None = None
    expected: bytes = b""


class KeyScope(WireStruct, frozen=True):
    """What an access key permits. It has neither the secret nor the salt."""

    name: str
    role: str
    buckets: tuple[str, ...]
    prefixes: tuple[tuple[str, str], ...]
    revoked: bool
    trees: tuple[str, ...] = ()
    lifetime: float = 0.0


class KeyScopes(WireStruct, frozen=True, tag=168):
    keys: tuple[KeyScope, ...]


class ListKeyScopes(Request[KeyScopes], frozen=True, tag=167):
    pass
