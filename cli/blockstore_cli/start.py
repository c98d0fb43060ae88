"""The entry point of `blockstore`, which avoids a traceback for Ctrl-C during imports."""

from __future__ import annotations

import sys

from blockstore_cli.startup_gc import pause_collector, resume_collector


def main() -> None:
    """Import and run the CLI, exiting with code 130 if Ctrl-C interrupts the import."""
    pause_collector()
    try:
        from blockstore_cli.main import main as command

        command()
    except KeyboardInterrupt:
        print("Interrupted.", file=sys.stderr)
        sys.exit(130)  # Same as `main.EXIT_INTERRUPTED`.
    finally:
        resume_collector()
