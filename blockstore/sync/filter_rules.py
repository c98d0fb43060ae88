"""Filters for directory copies: rsync-style include and exclude rules, and lists of names.

Each path is matched against the rules in order, from the top directory down. The first matching rule decides,
and a path that matches none is copied. Excluded directories are not entered. This follows "FILTER RULES" in
rsync(1), and `tests/unit/sync/rsync_cases.txt` records rsync's actual behavior. Here, `?` matches a character
instead of a byte, and `--exclude '- x'` matches that literal name.

A pattern that silently matches nothing would upload private files. Unlike in rsync, composed and decomposed
accents are therefore equal, a leading `./` anchors a pattern, and a backslash is refused outside brackets.

Each name in a list is copied with its descendants. Rules apply to these, but not to their ancestors.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable, Iterator
from copy import copy
from typing import NamedTuple

from blockstore.errors import InvalidRequest
from blockstore.formatting import escape_name

PATTERN_MAX = 1_024
"""No name is longer than this, and much longer patterns are slow to compile."""


_CLASSES = {
    "alnum": "0-9A-Za-z", "alpha": "A-Za-z", "blank": " \\t", "cntrl": "\\x00-\\x1f\\x7f", "digit": "0-9",
    "graph": "!-~", "lower": "a-z", "print": " -~", "punct": "!-/:-@\\[-`{-~", "space": "\\t-\\r ",
    "upper": "A-Z", "xdigit": "0-9A-Fa-f",
}  # fmt: skip
_NEVER = "(?!)"
_TOKEN = re.compile(r"(\*+)|(\?)|\[([!^]?)(\]?(?:\[:[a-z]*:\]|\\.|[^]\\])*)\]|\\?(.)", re.DOTALL)
_SET_MEMBER = re.compile(r"\[:([a-z]*):\]|(\\?.)(?:-(\\.|[^]\\]))?", re.DOTALL)
_CACHED_CHARACTERS_MAX = 4_096


class Wildcard:
    """A compiled pattern. Bit `n` of a state means that the first `n` characters of the pattern matched.

    `*` and `?` stop at a slash, `**` does not, `[...]` is a character set, and a backslash escapes the next
    character.

    The matcher never backtracks. It tracks all partial matches as the bits of one integer (the shift-and
    algorithm), so the time is linear in the length of the name for every pattern.

    Args:
        pattern: The pattern.
        is_anchored: If False, a match may also start after any slash in the name.
        is_literal: If True, no character of the pattern has a special meaning.
    """

    def __init__(self, pattern: str, *, is_anchored: bool = True, is_literal: bool = False) -> None:
        self._restart = 0 if is_anchored else 1
        self._stars = self._double_stars = 0
        self._literals: dict[str, int] = {}
        self._sets: dict[str, int] = {}
        self._cache: dict[str, int] = {}
        self._suffix = ""  # rejects most names without running the loop
        bit = 1
        for token in _TOKEN.finditer(re.escape(pattern) if is_literal else pattern):
            stars, literal = token[1], None if token[0] == "[" else token[5]
            self._suffix = self._suffix + literal if literal else ""
            if stars:
                self._stars |= bit
                self._double_stars |= bit if len(stars) > 1 else 0
                continue
            table, key = (self._literals, literal) if literal else (self._sets, _set_expression(token))
            table[key] = table.get(key, 0) | bit
            bit <<= 1
        self._final = bit

    def matches(self, name: str) -> bool:
        """Return True if the pattern matches up to the end of `name`."""
        if not name.endswith(self._suffix):
            return False
        state = 1
        for character in name:
            advanced = (state & self._positions(character)) << 1
            if character == "/":
                state = advanced | (state & self._double_stars) | self._restart
            else:
                state = advanced | (state & self._stars)
        return bool(state & self._final)

    def _positions(self, character: str) -> int:
        """Return the bits of the pattern positions that accept `character`."""
        bits = self._cache.get(character)
        if bits is None:
            bits = self._literals.get(character, 0)
            bits |= sum(mask for expression, mask in self._sets.items() if re.match(expression, character))
            if len(self._cache) < _CACHED_CHARACTERS_MAX:
                self._cache[character] = bits
        return bits


def _set_expression(token: re.Match[str]) -> str:
    """Translate `?` or `[...]` into a regular expression for one character."""
    _, question_mark, negation, members, _ = token.groups()
    if question_mark:
        return "[^/]"
    if members is None:
        return _NEVER  # the bracket is never closed
    parts = ""
    for name, low, high in _SET_MEMBER.findall(members):
        if name and name not in _CLASSES:
            return _NEVER
        if name or not high:
            parts += _CLASSES.get(name) or re.escape(low[-1])
        elif low[-1] <= high[-1]:
            parts += f"{re.escape(low[-1])}-{re.escape(high[-1])}"
    if negation:
        return f"[^/{parts}]"
    return f"(?!/)[{parts}]" if parts else _NEVER


class FilterRule(NamedTuple):
    """A parsed include or exclude rule."""

    includes: bool
    wildcard: Wildcard
    only_folders: bool = False
    basename_only: bool = False  # Match only the last path component.
    appends_slash: bool = False  # Append a slash to directory names before matching.

    def matches(self, name: str, is_folder: bool) -> bool:
        """Return True if the rule's pattern applies to this file or directory."""
        if self.only_folders and not is_folder:
            return False
        text = name.rpartition("/")[2] if self.basename_only else name
        text += "/" * (self.appends_slash and is_folder)
        return self.wildcard.matches(text) or (
            not text.isascii() and self.wildcard.matches(unicodedata.normalize("NFC", text))
        )


class PathFilter:
    """A filter that decides which paths of a directory are copied.

    Each rule is `+ PATTERN` to include or `- PATTERN` to exclude. `names` restricts the copy to these
    relative paths and, if `deep` is true, their descendants. Invalid rules or names raise `InvalidRequest`.
    """

    def __init__(
        self, rules: Iterable[str] = (), names: Iterable[str] | None = None, *, deep: bool = True
    ) -> None:
        spellings = (spelling for rule in rules for spelling in _spellings(rule))
        self._rules, self.is_deep = [parse_rule(rule) for rule in spellings], deep
        listed = {""} if names is None else set(map(_normalize_path, names))
        self.names = (
            None if "" in listed else {path for path in listed if listed.isdisjoint(_ancestors(path))}
        )
        """The listed names, without descendants of other listed names. None selects everything."""
        self._listed_ancestors = {folder for name in self.names or () for folder in _ancestors(name)}
        self._folders: dict[str, bool] = {}
        self._prefix = ""

    def __bool__(self) -> bool:
        """Return True if the filter can exclude anything."""
        return bool(self._rules) or self.names is not None

    def includes(self, name: str, *, is_folder: bool) -> bool:
        """Return True if the path is copied, assuming that its ancestors are."""
        if self.names is not None and not self.named(name):
            return is_folder and name in self._listed_ancestors
        for rule in self._rules:
            if rule.matches(self._prefix + name, is_folder):
                return rule.includes
        return True

    def named(self, name: str) -> str:
        """Return the listed name that selects this path, or "" if there is none."""
        names = self.names
        if not names:
            return ""
        if name in names or not self.is_deep:
            return name if name in names else ""
        return next((ancestor for ancestor in _ancestors(name) if ancestor in names), "")

    def is_implicitly_selected(self, name: str) -> bool:
        """Return True if there is no list, or the path is selected only through a listed ancestor.

        Unlike a listed path, such a path is allowed to be missing.
        """
        return self.names is None or self.named(name) not in ("", name)

    def for_subdirectory(self, folder: str) -> PathFilter:
        """Return this filter for paths relative to `folder`. The filter must have no list of names."""
        nested = copy(self)
        nested._prefix = f"{self._prefix}{folder}/"
        return nested

    def reaches(self, name: str) -> bool:
        """Return True if a file with this path would be copied, checking its ancestors too."""
        return self._includes_folder(name.rpartition("/")[0]) and self.includes(name, is_folder=False)

    def _includes_folder(self, folder: str) -> bool:
        """Return True if the rules include the directory and all its parents, caching the result."""
        if not folder:
            return True
        if folder not in self._folders:
            is_parent_included = self._includes_folder(folder.rpartition("/")[0])
            self._folders[folder] = is_parent_included and self.includes(folder, is_folder=True)
        return self._folders[folder]


INCLUDE_ALL = PathFilter()


def _spellings(rule: str) -> list[str]:
    """Return the rule, and its variants without a line ending and with composed accents.

    The ending may be left over from reading a file, but it is also legal in a name.
    """
    spellings = [rule, rule[:3] + rule[3:].rstrip("\r\n")]
    return list(dict.fromkeys(spellings + [unicodedata.normalize("NFC", text) for text in spellings]))


def parse_rule(rule: str) -> FilterRule:
    """Parse an rsync-style `+ PATTERN` or `- PATTERN` rule."""
    sign, pattern = rule[:2], rule[2:]
    if sign not in ("+ ", "- ") or not pattern:
        raise InvalidRequest(
            f"{rule!r} is not a filter rule. Use '- PATTERN' to exclude or '+ PATTERN' to include."
        )
    if len(pattern) > PATTERN_MAX:
        raise InvalidRequest(
            f"A pattern can have at most {PATTERN_MAX:,} characters, but this one has {len(pattern):,}."
        )
    if any(token[0].startswith("\\") for token in _TOKEN.finditer(pattern)):
        raise InvalidRequest(
            f"The pattern '{escape_name(pattern)}' has a backslash, which could separate directories or "
            "escape a character. Separate directories with '/', and write '[*]' for a literal '*'."
        )
    pattern = re.sub(r"^(\./+)+", "/", pattern)
    only_folders = len(pattern) > 1 and pattern.endswith("/")
    pattern = pattern[: len(pattern) - only_folders]
    is_wild, crosses = re.search(r"[*?[]", pattern) is not None, "**" in pattern
    text = re.sub(r"^(/|\*\*+/)", "", pattern)
    return FilterRule(
        sign == "+ ",
        Wildcard(text, is_anchored=pattern.startswith("/"), is_literal=not is_wild),
        only_folders,
        basename_only="/" not in pattern and not crosses,
        appends_slash=crosses and pattern.endswith("***"),
    )


def _ancestors(name: str) -> Iterator[str]:
    """Yield the ancestors of a path, nearest first: `a/b` and `a` for `a/b/c`."""
    while name := name.rpartition("/")[0]:
        yield name


def _normalize_path(name: str) -> str:
    """Normalize a relative path, such as `./a//b/` to `a/b`. Raise `InvalidRequest` if it contains `..`."""
    parts = [part for part in name.split("/") if part not in ("", ".")]
    if ".." in parts:
        raise InvalidRequest(
            f"{name!r} may point outside the directory being copied. Give the path without '..'."
        )
    return "/".join(parts)
