"""Metric samples for Prometheus. docs/reference/metrics.md lists all metrics.

A component exports metrics through a `metrics()` method that yields one sample per value:

    yield gauge("disk_used_bytes", "Space used by fragments.", self._used_bytes)

The method runs only during a scrape, and its caller adds the labels that identify the disk or volume. A name
ends with its unit, followed by `_total` for a counter. The values of a new label are hidden from scrapes
without the token, unless `daemon/metrics_access.py` lists the label as public.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Literal, NamedTuple


class Metric(NamedTuple):
    name: str
    kind: Literal["gauge", "counter"]
    meaning: str  # The one-sentence HELP text.
    value: float
    labels: tuple[tuple[str, str], ...] = ()


def gauge(name: str, meaning: str, value: float, /, **labels: object) -> Metric:
    """Return a sample of a value that can rise and fall."""
    return Metric(name, "gauge", meaning, value, _label_pairs(labels))


def counter(name: str, meaning: str, value: float, /, **labels: object) -> Metric:
    """Return a sample of a value that only rises, from 0 at the start of its process or owner."""
    assert name.endswith("_total"), name
    return Metric(name, "counter", meaning, value, _label_pairs(labels))


def with_labels(metrics: Iterable[Metric], **labels: object) -> Iterator[Metric]:
    """Return the metrics with `labels` added."""
    added = _label_pairs(labels)
    return (metric._replace(labels=added + metric.labels) for metric in metrics)


def _label_pairs(labels: dict[str, object]) -> tuple[tuple[str, str], ...]:
    return tuple((name, str(value)) for name, value in labels.items())
