"""The results of a long search on one commit, so that an interrupted run can resume.

Each result is a line of JSON in `build/searches/COMMIT/NAME.jsonl`. A checkout with uncommitted changes
neither uses nor stores results.
"""

from __future__ import annotations

import json
import subprocess
import threading
from contextlib import suppress
from pathlib import Path
from typing import Any


def read_git(root: Path, *arguments: str) -> str:
    """Return the output of a git command, or raise `CalledProcessError`."""
    command = ["git", "--no-optional-locks", *arguments]
    return subprocess.run(command, cwd=root, capture_output=True, text=True, check=True).stdout.strip()


def read_clean_commit(root: Path) -> str | None:
    """Return the commit of the checkout, or None if it has changes or is no repository."""
    with suppress(subprocess.CalledProcessError, FileNotFoundError):
        if not read_git(root, "status", "--porcelain"):
            return read_git(root, "rev-parse", "HEAD")
    return None


class ResultLog:
    """All attempts at each item of a search, oldest first. It is thread-safe."""

    def __init__(self, root: Path, name: str) -> None:
        self.commit = read_clean_commit(root)
        self.attempts: dict[str, list[Any]] = {}
        self._root, self._lock = root, threading.Lock()
        self._path = root / "build" / "searches" / str(self.commit) / f"{name}.jsonl"
        if self.commit and self._path.exists():
            for line in self._path.read_text().splitlines():
                with suppress(json.JSONDecodeError):  # An interrupted write. Its item runs again.
                    item, result = json.loads(line)
                    self.attempts.setdefault(item, []).append(result)

    def find_last(self, item: str) -> Any:
        """Return the item's latest result, or None."""
        return self.attempts.get(item, [None])[-1]

    def check_source(self) -> None:
        """Stop storing results if the checkout has changed."""
        if self.commit and read_clean_commit(self._root) != self.commit:
            self.commit = None

    def record(self, item: str, result: object) -> None:
        with self._lock:
            self.attempts.setdefault(item, []).append(result)
            if self.commit:
                self._path.parent.mkdir(parents=True, exist_ok=True)
                with self._path.open("a") as file:
                    file.write(f"\n{json.dumps([item, result])}")

    def describe_source(self) -> str:
        return f"commit {self.commit}" if self.commit else "uncommitted changes, so results are not stored"
