"""The filter options of the copy commands: `--exclude`, `--exclude-from`, `--include` and `--files-from`."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import click

from blockstore.errors import InvalidRequest, of_path
from blockstore.sync.filter_rules import PathFilter, parse_rule
from blockstore.sync.name_list import NameList, decode_lines, parse_name_list

STANDARD_INPUT = ("-", "/dev/stdin", "/dev/fd/0")
OPTION_ORDER_KEY = "blockstore.order of options"


class FilteringCommand(click.Command):
    """A command that records the order in which --include and --exclude were given."""

    def make_parser(self, ctx: click.Context) -> Any:
        """Return a parser that also records the order of the options in the context."""
        parser: Any = super().make_parser(ctx)
        parse = parser.parse_args

        def parse_args(args: list[str]) -> Any:
            values, rest, order = parse(args)
            ctx.meta[OPTION_ORDER_KEY] = [parameter.name for parameter in order]
            return values, rest, order

        parser.parse_args = parse_args
        return parser


class FilterOptions(NamedTuple):
    """The filter rules and the name list from the command line."""

    rules: Sequence[str] = ()
    names: NameList | None = None

    def selection_for(self, exists: Callable[[str], bool]) -> PathFilter:
        """Return the selection for a source. `exists` looks up a name relative to that source."""
        return PathFilter(self.rules, None if self.names is None else self.names.resolve(exists))


OPTIONS = (  # The help lists these in reverse order.
    (
        "--files-from",
        "FILE",
        (
            "Copy only the paths listed in FILE (- for standard input), relative to SOURCE. Separate the "
            "paths with newlines, or with NUL characters as `find -print0` does."
        ),
    ),
    ("--include", "PATTERN", "Copy files that match PATTERN, even if a later exclude pattern matches them."),
    (
        "--exclude-from",
        "FILE",
        "Read exclude patterns from FILE (- for standard input), one per line. Blank lines and lines that "
        "start with # are ignored.",
    ),
    (
        "--exclude",
        "PATTERN",
        "Skip files that match an rsync-style pattern, such as '*.tmp' or /cache/. Can be repeated.",
    ),
)


def filter_options[Decorated: Callable[..., Any]](needs: str = "") -> Callable[[Decorated], Decorated]:
    """Return a decorator that adds the filter options.

    The sentence `needs` is appended to the help of each.
    """

    def add(command: Decorated) -> Decorated:
        for name, metavar, text in OPTIONS:
            help_text = f"{text} {needs}".rstrip()
            option = click.option(name, metavar=metavar, multiple=name != "--files-from", help=help_text)
            command = option(command)
        return command

    return add


def parse_filter_options(
    include: Sequence[str],
    exclude: Sequence[str],
    exclude_from: Sequence[str],
    files_from: str | None,
    sources: Sequence[str],
) -> FilterOptions:
    """Return the rules in command-line order and the name list. Raise if any file cannot be read."""
    if sum(path in STANDARD_INPUT for path in (*exclude_from, files_from, *sources)) > 1:
        raise InvalidRequest(
            "Several arguments refer to standard input, which can be read only once. Pass a file to "
            "--exclude-from or --files-from instead."
        )
    groups: dict[str, Iterator[list[str]]] = {
        "include": ([f"+ {pattern}"] for pattern in include),
        "exclude": ([f"- {pattern}"] for pattern in exclude),
        "exclude_from": map(_read_rules, exclude_from),
    }
    order = click.get_current_context().meta[OPTION_ORDER_KEY]
    rules = [rule for name in order if name in groups for rule in next(groups[name])]
    return FilterOptions(rules, None if files_from is None else _read_names(files_from))


def _list_spellings(line: str) -> list[str]:
    """Return the line, and what it means without padding, quotes and a comment.

    All of these are legal in a name, but a pattern that does not match lets its files be uploaded or deleted.
    """
    texts = line.strip(), re.split(r"\s+#\s", line.strip())[0]
    unquoted = (re.sub("^[\"'\u2018\u201c](.+)[\"'\u2019\u201d]$", r"\1", text) for text in texts)
    return list(dict.fromkeys((line, *texts, *unquoted)))


def _read_rules(source: str) -> list[str]:
    """Return the rules in a pattern file. As in rsync, a line may start with `+ ` or `- `."""
    content = _read_bytes(source)
    try:
        lines = decode_lines(content)
    except ValueError as error:
        raise InvalidRequest(f"--exclude-from {source} cannot be read: {error}.") from error
    rules: list[str] = []
    for number, line in enumerate(lines, 1):
        if not line.strip() or line.startswith("#"):
            continue
        if line.strip() == "!":
            raise InvalidRequest(
                f"Line {number} of {source} is '!', which is rsync's rule for clearing all earlier "
                "patterns. That rule is not supported. Remove the line."
            )
        for spelling in _list_spellings(line):
            rule = spelling if spelling.startswith(("+ ", "- ")) else f"- {spelling}"
            try:
                parse_rule(rule)
            except InvalidRequest as error:
                raise InvalidRequest(f"Line {number} of {source} cannot be used. {error}") from error
            rules.append(rule)
    return rules


def _read_names(source: str) -> NameList:
    """Read and parse the `--files-from` list from a file, or from standard input for "-"."""
    content = _read_bytes(source)
    try:
        return parse_name_list(content)
    except ValueError as error:
        raise InvalidRequest(f"--files-from {source} cannot be read: {error}.") from error


def _read_bytes(source: str) -> bytes:
    """Read a whole file, or standard input if `source` is "-"."""
    if source == "-":
        return sys.stdin.buffer.read()
    try:
        return Path(source).read_bytes()
    except OSError as error:
        raise of_path(error, source) from error
