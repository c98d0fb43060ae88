"""A record of when all daemons are down. Only then may a new client fail to connect, after its 5 s."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path


class BlackoutLog:
    """A file that grows by a byte when a blackout begins or ends, so that other processes can follow."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / "blackouts"
        self._path.touch()

    def toggle(self) -> None:
        with self._path.open("a") as file:
            file.write(".")

    def run(self, command: Callable[[], object]) -> None:
        """Run a command, and repeat it if it could not connect during a blackout."""
        while True:
            before = self._path.stat().st_size
            try:
                command()
            except OSError as error:
                has_overlapped = before % 2 or self._path.stat().st_size > before
                if not has_overlapped or "exited with 75: Cannot connect to" not in str(error):
                    raise
            else:
                return
