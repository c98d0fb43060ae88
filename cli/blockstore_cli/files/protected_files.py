"""Protection of a command's own store and credentials from being overwritten or deleted."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress

import click

from blockstore.client.location import EmbeddedLocation
from blockstore.config import DISK_KEY_FILE_VARIABLE
from blockstore.errors import InvalidRequest
from blockstore.formatting import escape_name
from blockstore.sync.protected import CREDENTIALS_IN_USE, STORE_IN_USE, protecting
from blockstore_cli.output import print_notice
from blockstore_cli.settings import settings


def protect_own_files(extra_paths: Mapping[str, str] | None = None) -> None:
    """Protect the store, the credentials and `extra_paths` (descriptions by path) until the command exits."""
    paths = dict(extra_paths or {})
    if key_file := os.environ.get(DISK_KEY_FILE_VARIABLE):
        paths[os.path.expanduser(key_file)] = CREDENTIALS_IN_USE
    with suppress(InvalidRequest):  # Restoring a backup to a directory needs no store.
        location = settings().location()
        if isinstance(location, EmbeddedLocation):
            if (location.paths[0] / "node.json").exists():
                paths.update({str(path): STORE_IN_USE for path in location.paths})
        elif location.credentials:
            paths[location.credentials] = CREDENTIALS_IN_USE
    click.get_current_context().with_resource(protecting(paths))


def report_spared(spared: Mapping[str, str]) -> None:
    """Print a notice with the reason for each protected path that was not deleted."""
    for path, reason in sorted(spared.items()):
        print_notice(f"not deleted: {escape_name(path)}: {reason}")
