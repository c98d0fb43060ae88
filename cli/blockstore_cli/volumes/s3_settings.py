"""The S3 settings of a bucket, as `bucket show` reports them."""

from __future__ import annotations

from collections.abc import Mapping

import blockstore
from blockstore.api.internal import bridge_of, resources_of
from blockstore.api.store import Store
from blockstore.client.bucket_settings import fetch_bucket_settings


def describe_settings(store: blockstore.Store, name: str) -> dict[str, str]:
    """Fetch the state of each setting that the bucket has: "enabled" or "disabled"."""

    async def fetch(opened: Store) -> dict[str, str]:
        bucket = await opened.bucket(name)
        response = await fetch_bucket_settings(resources_of(opened).cluster, name, bucket.view.volume, None)
        return {entry.name: "disabled" if entry.is_disabled else "enabled" for entry in response.settings}

    return bridge_of(store).run(fetch)


def format_settings(states: Mapping[str, str]) -> str:
    """Format the result of `describe_settings`, as in "cors, policy (disabled)"."""
    return ", ".join(name if state == "enabled" else f"{name} ({state})" for name, state in states.items())
