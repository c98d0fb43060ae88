"""Messages for webhooks and the state of their deliveries (level 9).

`messages.py` states the rules for all messages and re-exports these.
"""

from __future__ import annotations

from blockstore.codec.wire.general_messages import Ok, Request, WireStruct
from blockstore.ids import RequestId, VolumeId


class WebhookTarget(WireStruct, frozen=True):
    """What an administrator supplies. No response contains it, because the URL and the token are secret."""

    url: str
    token: str
    volumes: str  # The pattern of the volumes that may use it.

    def __repr__(self) -> str:
        return f"WebhookTarget(volumes={self.volumes!r})"


class WebhookView(WireStruct, frozen=True):
    name: str
    volumes: str
    origin: str = ""  # The URL's scheme, host and port. Only administrators receive it.


class DeliveryState(WireStruct, frozen=True):
    """What has gone wrong in delivering one subscription."""

    volume: VolumeId
    subscription: int  # The subscription's ID.
    error: str = ""  # The last error, also after a recovery.
    failing_since: float = 0.0  # Unix time, or 0 after a recovery.
    overflowed_log: int = 0  # `started` of the last log that lost changes, or 0.
    overflowed_at: float = 0.0  # Unix time.


class Webhooks(WireStruct, frozen=True, tag=361):
    webhooks: tuple[WebhookView, ...]
    deliveries: tuple[DeliveryState, ...]


class FetchWebhooks(Request[Webhooks], frozen=True, tag=360):
    pass


class SetWebhook(Request[Ok], frozen=True, tag=362):
    """A request to add or replace a webhook, or to remove it if `target` is None."""

    name: str
    target: WebhookTarget | None
    request: RequestId


class ReportDelivery(Request[Ok], frozen=True, tag=363):
    """A report of an overflow, or else of an error. An empty error reports a recovery."""

    volume: VolumeId
    subscription: int
    webhook: str
    request: RequestId
    error: str = ""
    overflowed_log: int = 0
