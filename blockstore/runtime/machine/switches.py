"""Environment variables that turn a behavior on or off."""

from __future__ import annotations

import os

from blockstore.errors import InvalidRequest


def read_switch(variable: str, *, default: bool) -> bool:
    """Return whether an environment variable is 1 or 0. Raise `InvalidRequest` for other values."""
    value = os.environ.get(variable, "")
    if value not in ("", "0", "1"):
        raise InvalidRequest(f"{variable} is {value!r}. Set it to 1 or 0.")
    return value == "1" if value else default
