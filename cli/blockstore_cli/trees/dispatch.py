"""Dispatch of object commands to `blockstore fs` when an argument names a file tree.

In `blockstore ls home:/docs`, `home` may be a tree. The store is queried for its trees only if a name starts
with a slash, which is rare for objects.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import click

from blockstore.errors import BlockStoreError
from blockstore_cli.settings import CliSettings, StoreCommand

_TREE_PATH = re.compile(r"([a-z0-9][a-z0-9._-]*)(@[^/]+)?:/.*", re.DOTALL)


class ObjectCommand(StoreCommand):
    """A command that delegates to its `fs` counterpart if an argument is a path in a file tree."""

    def make_context(
        self, info_name: str | None, args: list[str], parent: click.Context | None = None, **extra: Any
    ) -> click.Context:
        """Build the context of the matching `fs` command instead if an argument names a file tree."""
        names = {match[1] for arg in args if (match := _TREE_PATH.fullmatch(arg))}
        if names and parent is not None and names & _fetch_tree_names(parent, args):
            return _find_tree_command(parent, info_name or "").make_context(info_name, args, parent, **extra)
        return super().make_context(info_name, args, parent, **extra)


def _find_tree_command(context: click.Context, name: str) -> click.Command:
    """Look up `blockstore fs NAME` in the root command group."""
    root = context.find_root()
    assert isinstance(root.command, click.Group)
    fs_group = root.command.get_command(root, "fs")
    assert isinstance(fs_group, click.Group)
    return fs_group.commands[name]


def _fetch_tree_names(context: click.Context, args: Sequence[str]) -> set[str]:
    """Return the names of the store's file trees, and leave the store open for the command.

    If the query fails, return an empty set. The command reports the error later.
    """
    settings = context.ensure_object(CliSettings)
    overrides: dict[str, Any] = {}
    for index, arg in enumerate(args):
        option, equals, value = arg.partition("=")
        if option in ("--store", "--credentials"):
            overrides[option[2:]] = value if equals else "".join(args[index + 1 : index + 2])
    try:
        settings.opened = store = replace(settings, **overrides).open()
        context.call_on_close(store.close)
        return {view.name for view in store.file_trees()}
    except BlockStoreError:
        return set()
