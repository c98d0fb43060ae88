"""The `Store` methods that manage webhooks."""

from __future__ import annotations

from blockstore.api.store_methods.base import StoreBase
from blockstore.arguments.boundary import check_methods
from blockstore.client.timeouts import TimeLimit
from blockstore.codec.messages import WebhookTarget
from blockstore.config import OPERATION_SECONDS
lazy from blockstore.webhooks import results as webhook_results
lazy from blockstore.webhooks import targets


@check_methods
class WebhookMethods(StoreBase):
    """Posts the changes of volumes to HTTP receivers."""

    async def add_webhook(
        self,
        name: str,
        url: str,
        *,
        volumes: str,
        token: str | None = None,
        timeout: TimeLimit = OPERATION_SECONDS,
    ) -> webhook_results.Webhook:
        """Add a receiver of events, or replace all its settings. This needs the role `admin`.

        The subscriptions of a replaced webhook keep their backlogs. The receiver is not contacted.

        Args:
            name: The name by which subscriptions refer to the webhook.
            url: An `http` or `https` URL. A user and password in it are sent as basic authentication.
            volumes: The volumes that may use it: a name, or a prefix followed by `*`.
            token: A bearer token, or `"SCHEME TOKEN"`, for the `Authorization` header.

        Raises:
            InvalidRequest: An argument is invalid, or a node's release is too old.
            PreconditionFailed: The new pattern excludes a subscribed volume. Nothing was changed.
        """
        return await targets.add(self._cluster, name, WebhookTarget(url, token or "", volumes), timeout)

    async def webhooks(self, *, timeout: TimeLimit = OPERATION_SECONDS) -> list[webhook_results.Webhook]:
        """List the webhooks. This needs the role `write`."""
        return await targets.fetch_webhooks(self._cluster, timeout)

    async def webhook_deliveries(
        self, *, timeout: TimeLimit = OPERATION_SECONDS
    ) -> list[webhook_results.WebhookDelivery]:
        """List the subscriptions of all webhooks, with their backlogs and errors. This asks every volume."""
        return await targets.fetch_deliveries(self._cluster, timeout)

    async def subscribe_webhook(
        self,
        name: str,
        volume: str,
        *,
        prefix: str = "",
        existing: bool = False,
        timeout: TimeLimit = OPERATION_SECONDS,
    ) -> str:
        """Post the changes of a bucket or file tree to a webhook. This needs the role `write`.

        Repeating the call changes nothing.

        Args:
            name: The webhook's name.
            volume: The name of the bucket or file tree.
            prefix: Report only names with this prefix.
            existing: First report what already exists.

        Returns:
            The subscription's name, for the volume's `delete_subscription`.

        Raises:
            InvalidRequest: The webhook does not exist, or its pattern excludes the volume.
        """
        return await targets.subscribe_volume(self._cluster, name, volume, prefix, timeout, existing=existing)

    async def remove_webhook(
        self, name: str, *, force: bool = False, timeout: TimeLimit = OPERATION_SECONDS
    ) -> None:
        """Remove a webhook. This needs the role `admin`.

        Args:
            name: The webhook's name.
            force: Also delete its subscriptions, with their undelivered events.

        Raises:
            NotFound: The webhook does not exist.
            PreconditionFailed: It has subscriptions. Nothing was changed.
        """
        await targets.remove(self._cluster, name, timeout, force=force)
