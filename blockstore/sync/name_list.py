"""Parser for the name lists that `--files-from` reads.

A list is a text file with one name per line, or exact bytes with NULs between the names, as `find -print0`
writes them. UTF-16 and UTF-32 text is full of NULs too. Splitting it at them would yield single characters,
and `.` or `/` selects the entire source, so a list that may be such text without a mark is refused.
"""

from __future__ import annotations

import codecs
import os
from collections.abc import Callable, Sequence
from typing import NamedTuple

from blockstore.text_file import NOT_MARKED, WIDE_MARKS, decode_text_file

_BYTE_ORDER_MARK = "\ufeff"
_DOS_END_OF_FILE = "\x1a"


class NameList(NamedTuple):
    names: Sequence[str]
    is_exact: bool
    """True for a NUL-separated list: a program wrote it, so every character belongs to a name."""

    def resolve(self, exists: Callable[[str], bool]) -> Sequence[str]:
        """Return the names as the source spells them.

        Windows tools and editors add backslashes, quotes and padding, all of which are also legal in a name.
        The literal line wins if the source has it, and the cleaned line is used only if the source has that.
        """
        if self.is_exact:
            return self.names
        resolved: list[str] = []
        for name in self.names:
            cleaned = _clean(name)
            if cleaned == name or exists(name):
                resolved.append(name)
            elif cleaned:
                resolved.append(cleaned if _is_below_root(cleaned) and exists(cleaned) else name)
        return resolved


def parse_name_list(content: bytes) -> NameList:
    """Decode a list and split it into names. Empty entries are dropped.

    Raises:
        ValueError: The encoding is invalid or ambiguous. The message says what to do.
    """
    is_bytes = b"\0" in content and not content.startswith((codecs.BOM_UTF8, *WIDE_MARKS))
    text = os.fsdecode(content) if is_bytes else decode_text_file(content, is_exact=True)
    if "\0" in text:
        names = [name for name in text.split("\0") if name]
        if _looks_like_wide_text(names):
            raise ValueError(NOT_MARKED)
        return NameList(names, is_exact=True)
    lines = text.removesuffix(_DOS_END_OF_FILE).split("\n" if "\n" in text else "\r")
    # Next to lines that end in a bare LF, a CR may belong to the name, as in macOS's `Icon\r`.
    if all(line.endswith("\r") for line in lines[:-1] if line):
        lines = [line.rstrip("\r") for line in lines]
    # Concatenated files have a byte order mark at the start of each part.
    names = [line.removeprefix(_BYTE_ORDER_MARK) for line in lines]
    return NameList([name for name in names if name], is_exact=False)


def _looks_like_wide_text(names: Sequence[str]) -> bool:
    """Return True if the entries are probably the characters of UTF-16 text, or of mixed encodings."""
    if "\n" in names:
        return True
    # `find . -print0` lists the root too, but then every other entry starts with `./`.
    lists_root = any(_is_root(name) for name in names)
    return lists_root and not all(name == "." or name.startswith("./") for name in names)


def _clean(line: str) -> str:
    """Strip whitespace and enclosing quotes, and turn backslashes into slashes."""
    return _strip_quotes(line.strip()).replace("\\", "/")


def _strip_quotes(line: str) -> str:
    """Return the line without enclosing double quotes."""
    return line[1:-1] if len(line) > 2 and line[0] == line[-1] == '"' else line


def _is_root(name: str) -> bool:
    """Return True if the name consists only of slashes and `.` components."""
    return set(name.split("/")) <= {"", "."}


def _is_below_root(name: str) -> bool:
    """Return True if the name is not the root and has no `..` component."""
    return not _is_root(name) and ".." not in name.split("/")


def decode_lines(content: bytes) -> list[str]:
    """Return the lines of a text file, in any encoding and with any line endings that editors use.

    Raises:
        ValueError: The content is not text.
    """
    lines = decode_text_file(content).removesuffix(_DOS_END_OF_FILE).split("\n")
    return [line.removeprefix(_BYTE_ORDER_MARK) for line in lines]  # concatenated files have one in each part
