"""Messages for the confirmation and scheduling of expiry rules.

`messages.py` states the rules for all messages and re-exports these.
"""

from __future__ import annotations

from blockstore.codec.wire.general_messages import Ok, Request, WireStruct
from blockstore.ids import RequestId, VolumeId

EXPIRY_OUTCOMES = ("done", "failed", "unconfirmed", "no-rules")


class ExpiryRun(WireStruct, frozen=True):
    """The result of one expiry pass."""

    time: float  # The cluster time at which the pass started.
    n_objects: int = 0
    n_bytes: int = 0
    n_uploads: int = 0
    error: str = ""  # Empty unless the outcome is "failed".
    outcome: str = "done"  # One of `EXPIRY_OUTCOMES`.
    n_versions: int = 0
    n_markers: int = 0


class ExpiryState(WireStruct, frozen=True):
    """What the control plane knows about the expiry rules of a bucket."""

    bucket: str
    volume: VolumeId
    revision: int  # The revision that last changed the record.
    digest: bytes  # The digest of the confirmed rules. Empty if none are confirmed.
    has_rules: bool  # False while the record is kept only to clean up after removed rules.
    since: float  # Unix time. The first daily pass is at the next midnight UTC.
    last_run: ExpiryRun | None


class ExpiryStates(WireStruct, frozen=True, tag=233):
    states: tuple[ExpiryState, ...]


class FetchExpiry(Request[ExpiryStates], frozen=True, tag=232):
    """A request for the current expiry state of one bucket, or of all buckets if `volume` is 0."""

    volume: VolumeId


class ChangeExpiry(Request[Ok], frozen=True, tag=234):
    """A request to change a bucket's expiry record. Fails with NotFound if the bucket was deleted."""

    volume: VolumeId
    action: str  # "register", "confirm", "suspend", "forget" or "remove"; see `expiry/control_requests.py`.
    request: RequestId
    digest: bytes = b""  # For "confirm".
    revision: int = 0  # For "remove", which does nothing if the record has changed since.
    access_key: str = ""  # as in `VolumeCall`


class RecordExpiryRun(Request[Ok], frozen=True, tag=235):
    """A request to store the result of a pass. It does nothing if the bucket has no expiry record."""

    volume: VolumeId
    run: ExpiryRun
    request: RequestId
    revision: int = 0  # If not 0, nothing is stored if the record has changed since this revision.
