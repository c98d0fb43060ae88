"""Checks for likely mistakes in the options of `bucket expire`."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any
from unicodedata import normalize

import click

from blockstore.formatting import escape_name


def refuse_option_as_value(context: click.Context, parameter: click.Parameter, value: Any) -> Any:
    """Refuse a value that is one of the command's options, which an unset shell variable leaves behind."""
    parameters = context.command.get_params(context)
    options = {flag for each in parameters if isinstance(each, click.Option) for flag in each.opts}
    for text in value if isinstance(value, tuple) else (value,):
        if text is not None and text.partition("=")[0] in options:
            raise click.UsageError(
                f"{parameter.opts[0]} needs a value, but is followed by the option {escape_name(text)}. "
                "Check for an unset shell variable.",
                context,
            )
    return value


def describe_unmatched_prefix(bucket: str, prefix: str, has_objects: Callable[[str], bool]) -> str:
    """Return a warning with the likely cause if no object has the prefix, and otherwise ""."""
    if not prefix or has_objects(prefix):
        return ""
    sentences = [f"No object in {bucket} has the prefix '{escape_name(prefix)}'."]
    intended = prefix
    for pattern, cause in (
        (rf"^(s3://)?{re.escape(bucket)}[:/]", "A prefix does not include the bucket name."),
        (r"^(\.?/)+", "A leading / or ./ counts as part of the name."),
        (r"[*?].*", "A prefix is literal text, without wildcards."),
    ):
        # A folder can have the name of its bucket, so `logs/` alone is not a mistake.
        if intended != f"{bucket}/" and not has_objects(intended) and re.search(pattern, intended):
            intended = re.sub(pattern, "", intended)
            sentences.append(cause)
    forms = (intended, normalize("NFC", intended), normalize("NFD", intended))
    spelling = next(filter(has_objects, forms), forms[1])
    if spelling != intended:
        sentences.append("Composed (NFC) and decomposed (NFD) Unicode characters are different names.")
    if spelling and spelling != prefix:
        sentences.append(f"Did you mean '{escape_name(spelling)}'?")
    return " ".join(sentences)
