"""HTML in which nothing can stand unescaped by mistake.

Pure. Only `fill` and `joined` make `Html`. They escape every value that is not `Html` already, for text and
for attributes in quotes alike. Templates are literals of this package, never data.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from html import escape
from typing import Final, LiteralString


@dataclass(frozen=True, slots=True)
class Html:
    """Markup that is safe to send."""

    text: str

    def __bool__(self) -> bool:
        return bool(self.text)


NOTHING: Final = Html("")

Content = Html | str | int


def fill(template: LiteralString, /, **values: Content) -> Html:
    """Returns the template with each `{name}` replaced by its value, escaped."""
    return Html(template.format_map({name: _escaped(value) for name, value in values.items()}))


def joined(parts: Iterable[Content]) -> Html:
    """Returns the parts, escaped, one after the other."""
    return Html("".join(map(_escaped, parts)))


def _escaped(value: Content) -> str:
    return value.text if isinstance(value, Html) else escape(str(value))
