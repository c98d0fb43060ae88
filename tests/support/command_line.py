"""Runs the `blockstore` command in the test's process."""

from __future__ import annotations

import json
import re
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from blockstore_cli import main
from tests.support.waiting import wait_for


def run(line: str) -> int:
    """Return the exit code of a command whose arguments contain no spaces."""
    return main.run(line.split())


def mentions(text: str, *values: str) -> bool:
    """Return True if `text` contains the values in this order, none as part of a longer word or number."""
    pattern = ".*".join(rf"(?<!\w){re.escape(value)}(?!\w)" for value in values)
    return re.search(pattern, text, re.DOTALL) is not None


@dataclass
class CommandOutput:
    """The exit code and output of one command."""

    code: int
    out: str
    err: str

    def json(self) -> Any:
        return json.loads(self.out)

    def lines(self) -> list[Any]:
        return [json.loads(line) for line in self.out.splitlines()]


class CommandRunner:
    def __init__(self, capfd: pytest.CaptureFixture[str]) -> None:
        self._capfd = capfd

    def __call__(self, *arguments: str | Path, code: int = 0) -> CommandOutput:
        """Run the command and check its exit code."""
        output = self.run(*arguments)
        assert output.code == code, output.err + output.out
        return output

    def run(self, *arguments: str | Path) -> CommandOutput:
        """Run the command, whatever its exit code."""
        exit_code = main.run([str(argument) for argument in arguments])
        sys.stdout.flush()
        captured = self._capfd.readouterr()
        return CommandOutput(exit_code, captured.out, captured.err)

    def wait_until_healthy(self, *options: str) -> CommandOutput:
        """Return the first `cluster status` that is healthy. On a busy machine, a heartbeat may be late."""
        return wait_for(lambda: self.run("cluster", "status", *options), lambda output: output.code == 0)


@pytest.fixture
def command(capfd: pytest.CaptureFixture[str]) -> CommandRunner:
    return CommandRunner(capfd)
