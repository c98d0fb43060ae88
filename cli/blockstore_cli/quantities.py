"""Parsing of durations, and the click parameter types for sizes and durations."""

from __future__ import annotations

import math
import re
from typing import Any

import click

from blockstore.formatting import NUMBER_PATTERN, parse_size
from blockstore.ids import KiB

_DURATION_PART = re.compile(rf"({NUMBER_PATTERN})\s*([A-Za-z]+)(?:,?\s*)")
_SECONDS = {
    name: seconds
    for seconds, names in {
        1: "s sec secs second seconds",
        60: "m min mins minute minutes",
        3_600: "h hr hrs hour hours",
        86_400: "d day days",
        604_800: "w week weeks",
    }.items()
    for name in names.split()
}
_BLOCK_BYTES = 4 * KiB


def parse_duration(text: str) -> float | None:
    """Return the seconds in `90s`, `30min`, `1h30m`, `1.5 days` or `1w`, or None.

    A capital `M` is refused because it often means months.
    """
    text, position = text.strip(), 0
    amounts: dict[int, float] = {}
    while position < len(text):
        part = _DURATION_PART.match(text, position)
        unit = None if part is None or part[2] == "M" else _SECONDS.get(part[2].lower())
        if part is None or unit is None or unit in amounts:
            return None
        amounts[unit], position = float(part[1]), part.end()
    return sum(unit * amount for unit, amount in amounts.items()) if amounts else None


class _Size(click.ParamType):  # type: ignore[type-arg]  # generic since click 8.4
    """A number of bytes. If it is fractional, it is either refused or rounded up to a 4 KiB block."""

    name = "size"

    def __init__(self, *, rounds_up: bool) -> None:
        self._rounds_up = rounds_up

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        """Parse a size into bytes; reject a fractional result or round it up to a whole block."""
        n_bytes = parse_size(str(value))
        if n_bytes is None:
            self.fail(f"{value!r} is not a size. Use a form such as 4096, 512M, 1.5T or 20 GiB.", param, ctx)
        if n_bytes.denominator == 1:
            return int(n_bytes)
        if not self._rounds_up:
            self.fail(f"{value!r} is not a whole number of bytes. Use a smaller unit.", param, ctx)
        return math.ceil(n_bytes / _BLOCK_BYTES) * _BLOCK_BYTES


class _Duration(click.ParamType):  # type: ignore[type-arg]  # generic since click 8.4
    """A length of time, in seconds."""

    name = "duration"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        """Parse a duration into seconds, or fail with a usage error."""
        seconds = parse_duration(str(value))
        if seconds is None:
            self.fail(f"{value!r} is not a duration. Use a form such as 30min, 1h30m, 2d or 1w.", param, ctx)
        return seconds


class _DurationOrNever(_Duration):
    """A length of time in seconds, which is infinite for `never`."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        """Parse `never` or a duration."""
        return math.inf if value == "never" else super().convert(value, param, ctx)


BYTES = _Size(rounds_up=False)
"""For offsets and lengths, where rounding would overwrite or discard bytes that the user did not name."""

DEVICE_SIZE = _Size(rounds_up=True)
MEMORY_SIZE = _Size(rounds_up=True)
DURATION = _Duration()
DURATION_OR_NEVER = _DurationOrNever()
