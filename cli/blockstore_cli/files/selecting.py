"""`--exclude`, `--include` and `--files-from`: what of a source a copy takes."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import click

from blockstore.api.copying.name_list import NameList, parse_name_list
from blockstore.api.objects.selection import Selection
from blockstore.errors import InvalidRequest, of_path

Decorated = TypeVar("Decorated", bound=Callable[..., Any])

SIGNS = {"include": "+", "exclude": "-"}
ORDER = "blockstore.order of options"


class Selecting(click.Command):
    """A command that knows in which order --include and --exclude were given."""

    def make_parser(self, ctx: click.Context) -> Any:
        parser: Any = super().make_parser(ctx)
        parse = parser.parse_args

        def parse_args(args: list[str]) -> Any:
            values, rest, order = parse(args)
            ctx.meta[ORDER] = [one.name for one in order]
            return values, rest, order

        parser.parse_args = parse_args
        return parser


class Wanted(NamedTuple):
    """What the options say."""

    rules: Sequence[str] = ()
    names: NameList | None = None

    def of_source(self, exists: Callable[[str], bool]) -> Selection:
        """Return the selection for a source. `exists` looks up a name relative to that source."""
        return Selection(self.rules, None if self.names is None else self.names.resolve(exists))


OPTIONS = (  # the last is shown first
    ("--files-from", "FILE", "only what FILE, or - for standard input, names below SOURCE, one a line."),
    ("--include", "PATTERN", "do take what PATTERN fits, whatever a later --exclude says."),
    (
        "--exclude",
        "PATTERN",
        "leave out what PATTERN fits, as rsync does: '*.tmp', /cache/; may be repeated.",
    ),
)


def selecting_options(needs: str = "") -> Callable[[Decorated], Decorated]:
    """`needs`: how the help begins, of options that go with another."""

    def add(command: Decorated) -> Decorated:
        for name, metavar, text in OPTIONS:
            words = needs + text if needs else text[0].upper() + text[1:]
            command = click.option(name, metavar=metavar, multiple=metavar == "PATTERN", help=words)(command)
        return command

    return add


def wanted(include: Sequence[str], exclude: Sequence[str], files_from: str | None) -> Wanted:
    """What the command that runs shall take. InvalidRequest."""
    left = {"include": iter(include), "exclude": iter(exclude)}
    order = click.get_current_context().meta[ORDER]
    rules = [f"{SIGNS[name]} {next(left[name])}" for name in order if name in left]
    return Wanted(rules, None if files_from is None else _read_names(files_from))


def _read_names(source: str) -> NameList:
    if source == "-":
        content = sys.stdin.buffer.read()
    else:
        try:
            content = Path(source).read_bytes()
        except OSError as error:
            raise of_path(error, source) from error
    try:
        return parse_name_list(content)
    except ValueError as error:
        raise InvalidRequest(f"--files-from {source} cannot be read: {error}.") from error
