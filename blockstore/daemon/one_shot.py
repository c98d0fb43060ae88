"""Whether this process is running a one-shot command, whose embedded store starts no expiry pass or copier.

A pass would delete objects and undo snapshots while the user is inspecting or correcting the rules.
"""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager

_commands: list[None] = []  # One item per running command. Appending and popping are thread-safe.


@contextmanager
def one_shot_command() -> Generator[None]:
    """Mark the process as running a one-shot command until the block exits."""
    _commands.append(None)
    try:
        yield
    finally:
        _commands.pop()


def is_one_shot() -> bool:
    """Return True while the process runs a one-shot command."""
    return bool(_commands)
