"""Generate docs/reference/commands.md from the help texts: `python docs/generate_commands.py`.

The page is built from the declarations of the commands, not from click's formatter, so it does not depend on
the click version or the terminal.
"""

from __future__ import annotations

import inspect
import re
import textwrap
from collections.abc import Iterator
from pathlib import Path

import click

from blockstore_cli.main import TOPICS, root
from blockstore_cli.settings import json_option, store_options

PAGE = Path(__file__).parent / "reference" / "commands.md"
GLOBAL_OPTIONS = [option for option in store_options() + json_option() if isinstance(option, click.Option)]

INTRODUCTION = """\
# Commands

<!-- Generated from the help texts by docs/generate_commands.py. Do not edit. -->

This page lists every command and option. A shared option links to its description.
`blockstore COMMAND --help` prints the complete text of one command, with examples.
[Command line](cli.md) describes store selection, addresses, value formats, exit codes and JSON fields.

## Global options

These options can appear before or after the command name. Commands that do not open a store accept only
`--json`. `blockstore --version` prints the version."""

_REPEATED_CHARACTERS_MAX = 150
"""Up to this length, a paragraph is quicker to read again than to look up."""

_CODE_OR_MARKUP = re.compile(r"`[^`]*`|(?<![\w-])--[a-z][a-z0-9-]*|[*<\[\\]")


def walk(command: click.Command, path: str) -> Iterator[tuple[str, click.Command]]:
    """Yield a command and all its subcommands, each with its full name."""
    yield path, command
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            child = command.get_command(context, name)
            if child is not None:
                yield from walk(child, f"{path} {name}")


def render_page() -> str:
    blocks = [INTRODUCTION, "\n".join(map(_render_option, GLOBAL_OPTIONS))]
    first_uses: dict[str, str] = {}
    for topic, names in TOPICS.items():
        blocks.append(f"## {topic}")
        for name in names:
            top_level = root.get_command(click.Context(root), name)
            assert top_level is not None
            for path, command in walk(top_level, name):
                if " snapshot " not in path:  # Each kind of volume repeats the subcommands of `snapshot`.
                    blocks += _render_command(path, command, first_uses)
    return "\n\n".join(filter(None, blocks)) + "\n"


def _render_command(path: str, command: click.Command, first_uses: dict[str, str]) -> list[str]:
    """Return a command's blocks, with links in place of text that an earlier command has.

    `first_uses` maps each rendered paragraph and option to its first command, and is updated.
    """
    global_flags = [option.opts for option in GLOBAL_OPTIONS]
    options = [
        option
        for option in command.params
        if isinstance(option, click.Option)
        and not option.hidden
        and (option.expose_value or option.opts not in global_flags)
    ]
    arguments = [_format_argument(param) for param in command.params if isinstance(param, click.Argument)]
    summary, *details = _render_text(command.help)
    blocks = [f"{'####' if ' ' in path else '###'} {path}"]
    if any(arguments):
        blocks.append(f"`{' '.join(filter(None, [path, *arguments]))}`")
    blocks.append(summary)
    for paragraph in details:
        first = first_uses.setdefault(paragraph, path)
        is_linked = first != path and len(paragraph) > _REPEATED_CHARACTERS_MAX
        blocks.append(f"See {_format_link(first, first)} for details." if is_linked else paragraph)
    blocks.append(_render_options(path, options, first_uses))
    return blocks + [block for block in _render_text(command.epilog) if not block.startswith("```")]


def _render_options(path: str, options: list[click.Option], first_uses: dict[str, str]) -> str:
    items: list[str] = []
    links: list[str] = []
    for option in options:
        item = _render_option(option)
        first = first_uses.setdefault(item, path)
        if first == path or option.required:
            items.append(item)
        else:
            links.append(_format_link(", ".join(option.opts + option.secondary_opts), first))
    if links:
        items.append(f"- {', '.join(links)}")
    return "\n".join(items)


def _format_link(label: str, path: str) -> str:
    return f"[`{label}`](#{path.replace(' ', '-')})"


def _render_text(text: str | None) -> Iterator[str]:
    """Yield Markdown blocks. Paragraphs that click does not rewrap become code blocks."""
    for paragraph in inspect.cleandoc(text or "").partition("\f")[0].split("\n\n"):
        if paragraph.startswith("\b"):
            lines = paragraph.removeprefix("\b\n").removeprefix("Example:\n")
            yield f"```text\n{textwrap.dedent(lines)}\n```"
        else:
            yield _to_markdown(paragraph)


def _to_markdown(text: str) -> str:
    """Join the lines, format option names as code, and escape markup outside code spans."""

    def replace(match: re.Match[str]) -> str:
        token = match[0]
        if token.startswith("`"):
            return token
        if token.startswith("--"):
            return f"`{token}`"
        return "&lt;" if token == "<" else f"\\{token}"

    return _CODE_OR_MARKUP.sub(replace, " ".join(text.split()))


def _format_argument(argument: click.Argument) -> str:
    if argument.metavar is not None:
        return argument.metavar
    name = _format_choices(argument) or str(argument.name).upper()
    return (name if argument.required else f"[{name}]") + ("" if argument.nargs == 1 else "...")


def _format_choices(param: click.Parameter) -> str:
    return "{" + "|".join(map(str, param.type.choices)) + "}" if isinstance(param.type, click.Choice) else ""


def _format_value(option: click.Option) -> str:
    if isinstance(option.type, click.Path):
        return "PATH" if option.type.file_okay else "DIR"
    if isinstance(option.type, (click.types.IntParamType, click.types.FloatParamType)):
        return "N"
    return _format_choices(option) or option.type.name.upper()


def _render_option(option: click.Option) -> str:
    flags = ", ".join(option.opts + option.secondary_opts)
    if not (option.is_flag or option.count):
        flags += f" {option.metavar or _format_value(option)}"
    sentences = [_to_markdown(option.help or "")]
    if option.required:
        sentences.append("Required.")
    if isinstance(option.show_default, str):
        sentences.append(f"Default: {option.show_default}.")
    elif option.show_default and not option.is_flag and isinstance(option.default, (str, int, float)):
        sentences.append(f"Default: `{option.default}`.")
    if isinstance(option.envvar, str):
        sentences.append(f"Environment variable: `{option.envvar}`.")
    return f"- `{flags}`: {' '.join(sentences)}"


if __name__ == "__main__":
    PAGE.write_text(render_page(), encoding="utf-8")
