"""The policy document of a POST form, which limits what a signed form may upload. This module does no I/O.

The signature covers only the policy. Every field that affects the upload must therefore be covered by a
condition; otherwise the holder of a form could add any field, or use the form on any bucket.

Source: Amazon S3 API Reference, "POST Policy".
"""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Final

from blockstore.gateway.s3.body import PUT_BYTES_MAX
from blockstore.gateway.s3.errors import S3Error

IGNORED_PREFIX: Final = "x-ignore-"

_UNCONDITIONAL_FIELDS: Final = {"policy", "x-amz-signature", "signature", "awsaccesskeyid"}
_is_time = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d{1,9})?(Z|[+-]\d\d:\d\d)", re.ASCII).fullmatch
_STRING_OR_TRAILING_COMMA: Final = re.compile(r'"(?:[^"\\]|\\.)*"?|,(?=\s*[\]}])', re.DOTALL)
_ESCAPE: Final = re.compile(r"\\.")
_EXTRA_ESCAPES: Final = {r"\$": "$", r"\v": r"\u000b"}


@dataclass(frozen=True, slots=True)
class FieldCondition:
    """An `eq` or `starts-with` condition on a field, whose name is in lower case."""

    operator: str
    field: str
    value: str

    def holds_for(self, value: str) -> bool:
        """Return True if a field with this value satisfies the condition."""
        if self.operator == "eq":
            return value == self.value
        if self.field == "content-type":  # A browser uses the last type in `image/png, text/html`.
            return all(media_type.strip().startswith(self.value) for media_type in value.split(","))
        return value.startswith(self.value)


@dataclass(frozen=True, slots=True)
class PostPolicy:
    """A parsed policy. `sizes` holds the allowed sizes of the file, in bytes."""

    expiration: float
    conditions: tuple[FieldCondition, ...]
    sizes: range

    def check(self, fields: Mapping[str, str], now: float) -> None:
        """Raise AccessDenied unless the policy allows `fields`. A missing field counts as empty."""
        if now > self.expiration:
            raise _denied("Policy expired.")
        for condition in self.conditions:
            if not condition.holds_for(fields.get(condition.field, "")):
                text = json.dumps([condition.operator, f"${condition.field}", condition.value])
                raise _denied(f"Policy Condition failed: {text[:300]}")
        covered = _UNCONDITIONAL_FIELDS | {condition.field for condition in self.conditions}
        if extra := [name for name in fields if name not in covered and not name.startswith(IGNORED_PREFIX)]:
            raise _denied(f"Extra input fields: {', '.join(extra)[:300]}")


def parse_post_policy(encoded: str) -> PostPolicy:
    """Parse the base64 text of a form's `policy` field, or raise InvalidPolicyDocument."""
    try:
        text = base64.b64decode("".join(encoded.split()), validate=True).decode()
        root = json.loads(_STRING_OR_TRAILING_COMMA.sub(_standard_json, text), object_pairs_hook=_unique)
    except ValueError, RecursionError:
        raise _invalid("It must be UTF-8 JSON in base64, without repeated names.") from None
    match root:
        case {"expiration": str(expiration), "conditions": list(entries), **other} if not other:
            pass
        case _:
            raise _invalid("It must have an `expiration`, a list of `conditions`, and nothing else.")
    conditions, sizes = list[FieldCondition](), range(PUT_BYTES_MAX + 1)
    for number, entry in enumerate(entries, 1):
        match entry:
            case dict() if entry and all(isinstance(value, str) for value in entry.values()):
                conditions += (FieldCondition("eq", name.lower(), value) for name, value in entry.items())
            case [str(operator), str(name), str(value)] if (
                operator.lower() in ("eq", "starts-with") and name[:1] == "$"
            ):
                conditions.append(FieldCondition(operator.lower(), name[1:].lower(), value))
            case [str(operator), low, high] if operator.lower() == "content-length-range":
                sizes = range(max(sizes.start, _size_of(low)), min(sizes.stop, _size_of(high) + 1))
            case _:
                raise _invalid(f"Condition {number} is not a valid eq, starts-with or content-length-range.")
    return PostPolicy(_seconds_of(expiration), tuple(conditions), sizes)


def _standard_json(match: re.Match[str]) -> str:
    """Drop a trailing comma, or replace the escapes in a string that Amazon accepts beyond JSON's."""
    if match[0] == ",":
        return ""
    return _ESCAPE.sub(lambda escape: _EXTRA_ESCAPES.get(escape[0], escape[0]), match[0])


def _unique(pairs: list[tuple[str, object]]) -> dict[str, object]:
    """Build a JSON object, refusing a repeated name because one of its conditions would be lost."""
    members = dict(pairs)
    if len(members) < len(pairs):
        raise ValueError("repeated name")
    return members


def _size_of(bound: object) -> int:
    text = str(bound) if isinstance(bound, int | str) else ""
    if not (text.isascii() and text.isdigit() and len(text) <= 20):
        raise _invalid("The bounds of content-length-range must be non-negative integers.")
    return int(text)


def _seconds_of(expiration: str) -> float:
    try:
        if _is_time(expiration):
            return datetime.fromisoformat(expiration).timestamp()
    except ValueError:
        pass
    raise _invalid("The expiration must be a time such as 2030-01-31T12:00:00Z.")


def _invalid(reason: str) -> S3Error:
    return S3Error("InvalidPolicyDocument", f"The form's policy is invalid. {reason}")


def _denied(reason: str) -> S3Error:
    """Build a refusal in Amazon's wording, which users search for."""
    return S3Error("AccessDenied", f"Invalid according to Policy: {reason}")
