"""Warnings for unknown options.

fsspec passes arbitrary keyword arguments through its layers, and libraries add hints for other file systems.
An unknown option therefore cannot be an error, but a misspelled `store` or `metadata` must not go unnoticed.
"""

from __future__ import annotations

import difflib
import inspect
import warnings
from collections.abc import Iterable

FSSPEC_OPTIONS = frozenset({
    "asynchronous", "auto_mkdir", "autocommit", "batch_size", "block_size", "cache_options", "cache_type",
    "callback", "compression", "encoding", "errors", "expand", "listings_expiry_time", "loop", "max_paths",
    "maxdepth", "mode", "newline", "on_error", "outfile", "recursive", "size", "skip_instance_cache",
    "use_listings_cache",
    "hf",  # Hugging Face `datasets` adds it to the caller's storage options
})  # fmt: skip
"""Options that fsspec defines, or that wrappers and libraries pass to every file system."""

CALL_OPTIONS = ("metadata", "version_id")
STORAGE_OPTIONS = ("store", "credentials", "metadata", "version_id", "version_aware")


def warn_of_unknown_options(options: Iterable[str], supported: tuple[str, ...] = CALL_OPTIONS) -> None:
    """Warn of each option that is neither in `supported` nor one of fsspec's. Values may be secret."""
    for name in options:
        if name not in supported and name not in FSSPEC_OPTIONS:
            matches = difflib.get_close_matches(name, supported, n=1)
            advice = f"Did you mean {matches[0]!r}?" if matches else f"It accepts: {', '.join(supported)}."
            warnings.warn(
                f"The blockstore file system ignores the unknown option {name!r}. {advice}",
                stacklevel=_find_caller_level(),
            )


def _find_caller_level() -> int:
    """Return the `stacklevel` of the nearest caller outside fsspec and this package."""
    frame, level = inspect.currentframe(), 0
    while frame and frame.f_globals.get("__name__", "").startswith(("fsspec.", "blockstore.gateway.fsspec.")):
        frame, level = frame.f_back, level + 1
    return level
