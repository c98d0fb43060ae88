"""The entry point of `blockstore`, which keeps the start and the end of the process cheap."""

from __future__ import annotations

import atexit
import importlib
import os
import sys

from blockstore_cli.startup_gc import pause_collector, resume_collector


def main() -> None:
    """Import and run the CLI, exiting with code 130 if Ctrl-C interrupts the import."""
    outcome: list[object] = []
    atexit.register(_skip_teardown, outcome)  # The first handler to be registered runs last.
    pause_collector()
    try:
        try:
            # It refuses an unsupported system before other imports fail.
            importlib.import_module("blockstore")
            from blockstore_cli.main import main as command
        except KeyboardInterrupt:
            print("Interrupted.", file=sys.stderr)
            sys.exit(130)  # Same as `main.EXIT_INTERRUPTED`.
        except ImportError as error:
            if error.name != "blockstore":
                raise
            sys.exit(str(error))
        command()
    except SystemExit as ending:
        outcome.append(ending.code)
        raise
    finally:
        resume_collector()


def _skip_teardown(outcome: list[object]) -> None:
    """End the process of a successful command without freeing its modules one by one.

    Python has joined the threads and run the other exit handlers by now.
    """
    if outcome == [0]:
        if hooks := sys.modules.get("blockstore.runtime.machine.exit_hooks"):
            hooks.run_exit_hooks()
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(0)
