"""Renamed options accept both names, and the help shows only the current one."""

from __future__ import annotations

from typing import Any

import click
import pytest

from blockstore_cli import main


@pytest.mark.parametrize(
    ("line", "new", "old"),
    [
        ("cluster recover .", "--dry-run", "--plan"),
        ("node drain 3", "--dry-run", "--plan"),
        ("node remove 3", "--dry-run", "--plan"),
        ("node replace 3 --with 4", "--dry-run", "--plan"),
        ("node remove-disk 5", "--dry-run", "--plan"),
        ("schedule show photos", "--dry-run", "--preview"),
        ("schedule set photos daily=1", "--time-zone=UTC", "--zone=UTC"),
    ],
)
def test_old_name_is_a_hidden_alias(line: str, new: str, old: str) -> None:
    group, name, *arguments = line.split()
    command = main.root.get_command(click.Context(main.root), group).commands[name]

    def parse(*options: str) -> dict[str, Any]:
        return command.make_context(name, [*arguments, *options]).params

    assert parse(new) == parse(old) != parse()
    text = command.get_help(click.Context(command))
    assert new.partition("=")[0] in text
    assert old.partition("=")[0] not in text
