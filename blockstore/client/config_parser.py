"""Parsing of `config.toml`, with error messages that name the faulty line and suggest a correction.

The file has two string settings, `store` and `credentials`. This module performs no I/O.
"""

from __future__ import annotations

import re
import tomllib
from difflib import get_close_matches

from blockstore.text_file import decode_text_file

KEYS = ("store", "credentials")

_ERROR_POSITION = re.compile(r"^(.*?) \(at (?:line (\d+), column \d+|end of document)\)$", re.DOTALL)
"""Matches the position at the end of a tomllib error message."""

_LENIENT_SETTING = re.compile(r"\s*[\"']?(\w+)[\"']?\s*[=:]\s*(.*?)[\s,;]*(?:\s#.*)?")
"""Matches a key and a value leniently, despite missing or extra punctuation."""

_QUOTES = "\"'“”„‟‘’‚‛«»`"


def parse_config(content: bytes) -> dict[str, str]:
    """Return the settings in `content`.

    Raises:
        ValueError: The file is invalid. The message names the line and shows the correct form.
    """
    text = decode_text_file(content)
    try:
        values = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise ValueError(_explain_syntax_error(text, str(error))) from None
    except (ValueError, RecursionError) as error:  # An overlong number, or very deep nesting.
        raise ValueError(f"{error}; {_suggest_form('store', './data')}") from None
    for key, value in values.items():
        if key not in KEYS:
            suggestions = get_close_matches(key.lower(), KEYS, 1)
            raise ValueError(
                f"{_line_prefix(text, key)}unknown setting {key}; "
                + (f"use {suggestions[0]}" if suggestions else "the valid settings are store and credentials")
            )
        if not isinstance(value, str):
            raise ValueError(
                f"{_line_prefix(text, key)}the value of {key} must be in quotes; "
                f"{_suggest_form(key, str(value))}"
            )
    return values


def _explain_syntax_error(text: str, message: str) -> str:
    """Turn a tomllib error into a message that suggests the intended line."""
    position = _ERROR_POSITION.match(message)
    lines = text.split("\n")
    if position is None:
        return message
    number = int(position[2]) if position[2] else max(n for n, line in enumerate(lines, 1) if line or n == 1)
    setting = _LENIENT_SETTING.fullmatch(lines[number - 1])
    if setting and setting[1].lower() in KEYS:
        key, value = setting[1].lower(), setting[2].strip(_QUOTES) or "./data"
        is_duplicate = any(re.match(rf"\s*{key}\s*=", line) for line in lines[: number - 1])
        if is_duplicate:
            return f"line {number} sets {key} a second time; remove one of the two lines"
        return f"line {number} is not valid TOML ({position[1]}); {_suggest_form(key, value)}"
    return f"line {number} is not valid TOML ({position[1]}); {_suggest_form('store', './data')}"


def _suggest_form(key: str, value: str) -> str:
    """Suggest the correct form of a setting. Single quotes make TOML take backslashes literally."""
    quote = "'" if '"' in value or "\\" in value else '"'
    return f"use the form {key} = {quote}{value}{quote}"


def _line_prefix(text: str, key: str) -> str:
    """Return "line N: " for the first line that starts with `key`, or an empty string."""
    for number, line in enumerate(text.split("\n"), 1):
        if re.match(rf"\s*\[*\s*[\"']?{re.escape(key)}\b", line):
            return f"line {number}: "
    return ""
