"""The health check for subscriptions whose consumers have stopped or have missed changes."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from blockstore.control.health.findings import Concern, Finding, HealthCode
from blockstore.control.state.views import Views
from blockstore.ids import VolumeId

SUBSCRIPTION_STALLED = HealthCode(
    "subscription-stalled",
    "volume",
    Concern.UPKEEP,
    headline="A subscription of {} is not being delivered.",
    remedy="Start its consumer, or delete it.",
)


def check_subscriptions(views: Views, reported: Iterable[tuple[VolumeId, str, bool]]) -> Iterator[Finding]:
    """Yield a finding for each volume. An entry has a subscription's name, and whether it has overflowed."""
    by_volume: dict[VolumeId, dict[str, bool]] = {}
    for volume, name, is_overflowed in reported:
        by_volume.setdefault(volume, {})[name] = is_overflowed
    for volume, subscriptions in sorted(by_volume.items()):
        if (record := views.volume(volume)) is not None:
            sentences = (
                f"Subscription {name!r} of {record.name!r} has "
                + ("missed changes." if is_overflowed else "a backlog that no longer advances.")
                for name, is_overflowed in sorted(subscriptions.items())
            )
            yield SUBSCRIPTION_STALLED.finding(
                record.name,
                severity="warning",
                what=" ".join(sentences),
                impact="Its consumer does not react to changes. Writes are not affected.",
                recovery="The backlog is kept up to 1 GiB, unless space runs out.",
                action=f"Run `blockstore subscription list {record.name}`. Start the consumer, with "
                "--catch-up if it has missed changes, or delete the subscription.",
            )
