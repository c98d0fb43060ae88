"""Parsing of the mode strings of the built-in `open`."""

from __future__ import annotations

import io
from dataclasses import dataclass
from typing import Literal

from blockstore.errors import InvalidRequest

ReadText = Literal["r", "rt", "tr"]
WriteText = Literal["w", "wt", "x", "xt", "a", "at", "r+", "rt+", "r+t", "w+", "wt+", "w+t", "x+", "a+"]
WriteBytes = Literal["wb", "xb", "ab", "rb+", "r+b", "wb+", "w+b", "xb+", "x+b", "ab+", "a+b"]
"""The common spellings, from which type checkers infer the result of `open`. `parse_mode` accepts all."""

ENCODING = "utf-8"
"""The default text encoding. It ignores the locale, because other machines read the same objects."""


@dataclass(frozen=True, slots=True)
class FileMode:
    """A parsed file mode with its text options."""

    begins: Literal["r", "w", "x", "a"]
    """The base mode: read, truncate, create exclusively or append."""
    updates: bool  # The mode contains "+", so it allows both reading and writing.
    is_text: bool
    encoding: str
    errors: str | None
    newline: str | None

    @property
    def reads(self) -> bool:
        """Whether the mode permits reading."""
        return self.updates or self.begins == "r"

    @property
    def writes(self) -> bool:
        """Whether the mode permits writing."""
        return self.updates or self.begins != "r"


def parse_mode(
    mode: str, encoding: str | None = None, errors: str | None = None, newline: str | None = None
) -> FileMode:
    """Parse a mode and its text options. Raise `InvalidRequest` if the built-in `open` would reject them."""
    # pyright: ignore[reportUnnecessaryIsInstance]
    letters = set(mode) if isinstance(mode, str) else set[str]()
    begins = letters & {"r", "w", "x", "a"}
    if len(begins) != 1 or len(letters) != len(mode) or letters - set("rwxabt+") or {"b", "t"} <= letters:
        raise InvalidRequest(
            f"Invalid mode {mode!r}. Use one of r, w, x and a. Add + to both read and write, and b for "
            "binary mode."
        )
    is_text = "b" not in letters
    if is_text:
        try:
            io.TextIOWrapper(io.BytesIO(), encoding or ENCODING, errors, newline)
        except (LookupError, ValueError, TypeError) as error:
            raise InvalidRequest(f"Invalid options for text mode: {error}.") from None
    elif (encoding, errors, newline) != (None, None, None):
        raise InvalidRequest(
            f"Binary mode {mode!r} does not accept the encoding, errors or newline arguments."
        )
    [first] = begins
    return FileMode(first, "+" in letters, is_text, encoding or ENCODING, errors, newline)  # type: ignore[arg-type]


def check_read_only(mode: FileMode) -> None:
    """Raise `InvalidRequest` for a write mode, because snapshots are read-only."""
    if mode.writes:
        raise InvalidRequest(
            "Snapshots are read-only. Open the object for reading, or write to the bucket instead."
        )


def check_no_version(version: object) -> None:
    """Refuse a version ID for a file that is opened for writing."""
    if version is not None:
        raise InvalidRequest("A version cannot be changed. Open it for reading, or omit `version`.")
