"""The prompt or notice for local files that `backup restore` replaces.

Unlike other confirmations, it never stops a script that runs without a terminal and without --yes.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from pathlib import Path

from blockstore.formatting import escape_name
from blockstore_cli.output import confirm, print_notice


def confirm_replacing(paths: Iterable[Path], *, yes: bool, dry_run: bool) -> None:
    """List the files in a dry run, and ask at a terminal. In other cases, `paths` is not consumed."""
    if not dry_run and (yes or not sys.stdin.isatty() or not sys.stderr.isatty()):
        return
    n_files = 0
    for path in paths:
        n_files += 1
        print_notice(f"would replace: {escape_name(str(path))}")
    if n_files and not dry_run:
        confirm(f"Replace {n_files:,} local file{'s' * (n_files != 1)}, which cannot be undone", yes)


def report_replacing(path: Path) -> None:
    """Print a notice for a file that is about to be replaced."""
    print_notice(f"replacing: {escape_name(str(path))}")
