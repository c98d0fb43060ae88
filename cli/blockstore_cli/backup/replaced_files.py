"""The confirmation and the notices for local files that `backup restore` replaces."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from blockstore.errors import InvalidRequest
from blockstore.formatting import escape_name, format_count
from blockstore_cli.output import confirm, print_notice


def confirm_replacing(paths: Iterable[Path], *, yes: bool, dry_run: bool) -> bool:
    """List the files and ask, unless `yes` has answered. Return True if the restore may replace files."""
    if yes and not dry_run:
        return True
    n_files = 0
    for path in paths:
        n_files += 1
        print_notice(f"would replace: {escape_name(str(path))}")
    if n_files and not dry_run:
        confirm(f"Replace {format_count(n_files, 'local file')}, which cannot be undone", yes)
    return n_files > 0


def report_replacing(path: Path) -> None:
    """Print a notice for a file that is about to be replaced."""
    print_notice(f"replacing: {escape_name(str(path))}")


def refuse_replacing(path: Path) -> None:
    """Stop a restore that would replace a file about which nobody was asked."""
    raise InvalidRequest(f"{escape_name(str(path))} changed during the restore. Pass --yes to replace it.")
