"""The public values that describe webhooks."""

from __future__ import annotations

import msgspec

from blockstore.public import public


@public("blockstore")
class Webhook(msgspec.Struct, frozen=True):
    """A receiver of events. Its token and the rest of its URL are never returned.

    Attributes:
        name: The webhook's name.
        arn: The name by which an S3 notification configuration refers to it.
        volumes: The pattern of the volumes that may use it.
        origin: The scheme, host and port of its URL, or None without the role `admin`.
    """

    name: str
    arn: str
    volumes: str
    origin: str | None


@public("blockstore")
class WebhookDelivery(msgspec.Struct, frozen=True):
    """The state of a subscription that a webhook receives.

    Attributes:
        webhook: The webhook's name.
        volume: The name of the bucket or file tree.
        subscription: The subscription's name.
        prefix: Only names with this prefix are reported.
        backlog: The number of changes that are not confirmed.
        is_failing: True if the last attempt failed, or the webhook is missing or excludes the volume.
        last_error: The last error, also after a recovery, or None.
        overflowed_at: The Unix time at which it last caught up after missing changes, or None.
    """

    webhook: str
    volume: str
    subscription: str
    prefix: str
    backlog: int
    is_failing: bool
    last_error: str | None
    overflowed_at: float | None
