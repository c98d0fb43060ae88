"""An SQLite connection in a separate process, so that a test can kill it."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

PROGRAM = """
import json, sqlite3, sys
database = sqlite3.connect(sys.argv[1], timeout=60, isolation_level=None)
for line in sys.stdin:
    try:
        print(json.dumps(database.execute(line).fetchall()), flush=True)
    except sqlite3.Error as error:
        print(json.dumps(error.sqlite_errorname), flush=True)
database.close()
"""


class SqliteClient:
    def __init__(self, path: Path) -> None:
        self.process = subprocess.Popen(
            [sys.executable, "-I", "-S", "-c", PROGRAM, path],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
        )  # fmt: skip

    def send(self, statement: str) -> None:
        print(statement, file=self.process.stdin, flush=True)

    def receive(self) -> Any:
        """Return the rows of the oldest unanswered statement, or the name of its error."""
        assert self.process.stdout is not None
        return json.loads(self.process.stdout.readline())

    def run(self, statement: str) -> Any:
        self.send(statement)
        return self.receive()

    def close(self) -> None:
        self.process.communicate(timeout=60)

    def kill(self) -> None:
        if self.process.returncode is None:
            self.process.kill()
            self.close()
