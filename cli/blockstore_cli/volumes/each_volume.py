"""Running a command on several volumes, so that one failure does not stop the others."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence

import click

from blockstore.errors import BlockStoreError
from blockstore_cli.output import error_to_json, escape_lines, format_error, print_notice
from blockstore_cli.settings import settings


def run_for_each(names: Sequence[str], action: Callable[[str], None]) -> None:
    """Call `action` with each name, and then report the failures. A single name fails like any command."""
    failures: dict[str, BlockStoreError] = {}
    for name in names:
        try:
            action(name)
        except BlockStoreError as error:
            if len(names) == 1:
                raise
            failures[name] = error
    exit_on_failures(failures, len(names))


def exit_on_failures(failures: Mapping[str, BlockStoreError], n_volumes: int) -> None:
    """If there are failures, print them to standard error and exit with the code of the first."""
    if not failures:
        return
    for name, error in failures.items():
        if settings().json:
            print_notice(json.dumps(error_to_json(error) | {"name": name}))
        else:
            print_notice(f"{escape_lines(name)}: {format_error(error)}")
    if not settings().json:
        print_notice(escape_lines(f"{len(failures)} of {n_volumes} failed: {', '.join(failures)}"))
    click.get_current_context().exit(next(iter(failures.values())).exit_code)
