"""Splitting items into groups that each fit in one request."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator


def split_into_groups[Item](
    items: Iterable[Item], size_of: Callable[[Item], int], items_max: int, bytes_max: int
) -> Iterator[list[Item]]:
    """Yield groups of consecutive items within both limits. A larger item is a group by itself."""
    group: list[Item] = []
    n_bytes = 0
    for item in items:
        size = size_of(item)
        if group and (len(group) == items_max or n_bytes + size > bytes_max):
            yield group
            group, n_bytes = [], 0
        group.append(item)
        n_bytes += size
    if group:
        yield group
