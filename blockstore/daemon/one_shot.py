"""Whether this process is running a one-shot command or a scheduled job.

A command's embedded store starts no expiry pass or copier. A pass would delete objects and undo snapshots
while the user is inspecting or correcting the rules. A job is a client of the process that started it, so it
needs no disk key.
"""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager

_commands: list[None] = []  # One item per running command. Appending and popping are thread-safe.
_jobs: list[None] = []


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


@contextmanager
def scheduled_job() -> Generator[None]:
    """Mark the process as running a scheduled job until the block exits."""
    _jobs.append(None)
    try:
        yield
    finally:
        _jobs.pop()


def is_scheduled_job() -> bool:
    return bool(_jobs)
