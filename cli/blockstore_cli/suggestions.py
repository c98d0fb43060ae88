"""Suggestions for unknown or misspelled commands.

For example, `status` suggests `cluster status`, `bucket ls` suggests `bucket list`, and `snapsot` suggests
`snapshot`. The command groups are imported for this only when a word is unknown.
"""

from __future__ import annotations

from difflib import get_close_matches

import click

from blockstore.portability import IS_MACOS
from blockstore_cli.short_help import FullSummaryCommand

SYNONYMS = {
    "list": ("ls", "dir"),
    "ls": ("list", "dir"),
    "delete": ("rm", "remove", "del", "destroy", "drop"),
    "rm": ("delete", "remove", "del"),
    "create": ("make", "mk", "new", "add"),
    "show": ("info", "stat", "describe", "get"),
    "get": ("download", "fetch"),
    "put": ("upload", "add"),
    "cp": ("copy", "sync", "rsync"),
    "mv": ("move", "rename"),
    "cat": ("type", "read"),
    "stat": ("info", "head"),
    "log": ("history", "versions"),
    "doctor": ("check",),
}
"""The names that other tools use for each command."""

SUGGESTIONS_MAX = 3


def suggest(group: click.Group, context: click.Context, word: str) -> list[str]:
    """Return the full commands that `word` in `group` may stand for, most likely first."""
    names = group.list_commands(context)
    synonyms = [name for name in names if word.lower() in SYNONYMS.get(name, ())]
    subcommands = [] if context.parent else _find_subcommands(group, context, word.lower())
    candidates = synonyms + subcommands or get_close_matches(word.lower(), names, 1, 0.7)
    return [f"{context.command_path} {name}" for name in candidates[:SUGGESTIONS_MAX]]


def _find_subcommands(group: click.Group, context: click.Context, word: str) -> list[str]:
    """Return "GROUP WORD" for each command group that has a subcommand named `word`."""
    matches: list[str] = []
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if isinstance(command, click.Group) and word in command.list_commands(context):
            matches.append(f"{name} {word}")
    return matches


class UnknownCommand(click.UsageError):
    """A usage error for an unknown command, with suggestions as its next step."""

    def __init__(self, context: click.Context, word: str, suggestions: list[str]) -> None:
        super().__init__(f"Unknown command {word!r}.", context)
        self.next_step = (
            "Did you mean " + " or ".join(f"`{suggestion}`" for suggestion in suggestions) + "?"
            if suggestions
            else ""
        )


class SuggestingGroup(FullSummaryCommand, click.Group):
    """A command group that suggests alternatives for an unknown subcommand."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Resolve a subcommand, or raise UnknownCommand with suggestions."""
        word = args[0]
        if IS_MACOS:
            from blockstore_cli.linux_only import refuse_if_linux_only

            refuse_if_linux_only(f"{ctx.info_name} {word}" if ctx.parent else word)
        if self.get_command(ctx, word) is None and not word.startswith("-"):
            raise UnknownCommand(ctx, word, suggest(self, ctx, word))
        return super().resolve_command(ctx, args)
