"""Control plane transactions for webhooks and their deliveries. This module performs no I/O."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from blockstore.codec.feature_level import LEVEL_WITH_WEBHOOKS
from blockstore.codec.files.control_record import DeliveriesRecord, Transaction, WebhookRecord
from blockstore.codec.messages import DeliveryState, ReportDelivery, SetWebhook, Webhooks, WebhookView
from blockstore.codec.webhook import check_webhook, parse_receiver
from blockstore.control.state.transaction_builder import TransactionBuilder
from blockstore.control.state.views import Views, deliveries_key, name_key, webhook_key
from blockstore.errors import InvalidRequest, NotFound

WEBHOOKS_MAX: Final = 256
STATES_MAX: Final = 32
"""Per volume. The most recently reported ones stay, so those of deleted subscriptions leave eventually."""
ERROR_CHARS_MAX: Final = 300


def list_webhooks(views: Views, *, shows_origins: bool) -> Webhooks:
    """Return the webhooks without their secrets, and the states of their deliveries."""
    webhooks = tuple(
        WebhookView(
            each.name, each.target.volumes, parse_receiver(each.target).origin if shows_origins else ""
        )
        for each in views.webhooks()
    )
    return Webhooks(webhooks, tuple(state for record in views.deliveries() for state in record.states))


def set_webhook(views: Views, message: SetWebhook) -> Transaction:
    """Build a transaction that adds, replaces or removes a webhook."""
    draft, key, existing = TransactionBuilder(views), webhook_key(message.name), views.webhook(message.name)
    if message.target is None:
        if existing is None:
            raise NotFound(f"webhook {message.name[:64]!r}", "webhook", message.name[:64])
        draft.rely_on(key)
        draft.delete(key)
        return draft.finish(message.request)
    if views.common_level() < LEVEL_WITH_WEBHOOKS:
        raise InvalidRequest("Webhooks are available only once all nodes run release 0.7.0 or later.")
    check_webhook(message.name, message.target)
    if existing is None and len(views.webhooks()) >= WEBHOOKS_MAX:
        raise InvalidRequest(f"A store can have at most {WEBHOOKS_MAX} webhooks.")
    draft.put(key, WebhookRecord(message.name, message.target))
    return draft.finish(message.request)


def record_delivery(views: Views, message: ReportDelivery, now: float) -> Transaction | None:
    """Build a transaction that stores a report. Return None if it changes nothing or is obsolete."""
    volume, record = views.volume(message.volume), views.deliveries_of(message.volume)
    if volume is None or views.webhook(message.webhook) is None:
        return None
    states = {state.subscription: state for state in record.states} if record else {}
    old = states.pop(message.subscription, DeliveryState(message.volume, message.subscription))
    if message.overflowed_log:
        is_new = message.overflowed_log > old.overflowed_log
        new = replace(old, overflowed_log=message.overflowed_log, overflowed_at=now) if is_new else old
    elif message.error:
        new = replace(old, error=message.error[:ERROR_CHARS_MAX], failing_since=old.failing_since or now)
    else:
        new = replace(old, failing_since=0.0)
    if new == old:
        return None
    draft = TransactionBuilder(views)
    draft.rely_on(name_key(volume.name))
    draft.put(deliveries_key(message.volume), DeliveriesRecord((*states.values(), new)[-STATES_MAX:]))
    return draft.finish(message.request)
