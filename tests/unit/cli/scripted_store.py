"""A scripted store and a command runner, for CLI tests of states that small clusters do not reach."""

from __future__ import annotations

import io
import json
import sys
from collections.abc import Callable
from typing import Any

import pytest

from blockstore.codec.messages import Fact, NodeStatus, Status, VolumeView
from blockstore.ids import GiB, TiB
from blockstore_cli.settings import CliSettings
from tests.support.command_line import CommandRunner


class ResultSequence:
    """A callable that returns or raises its results in order and repeats the last one."""

    def __init__(self, *answers: Any) -> None:
        self._answers = list(answers)

    def __call__(self, *arguments: Any, **options: Any) -> Any:
        response = self._answers.pop(0) if len(self._answers) > 1 else self._answers[0]
        if isinstance(response, BaseException):
            raise response
        return response


class ScriptedStore:
    def __init__(self, **answers: Callable[..., Any]) -> None:
        self._answers = {"file_trees": list, "archives": list, **answers}
        self.asked: list[tuple[Any, ...]] = []
        """Recorded calls: name, arguments and options, except for `timeout`."""

    def __enter__(self) -> ScriptedStore:
        return self

    def __exit__(self, *error: object) -> None:
        pass

    def __getattr__(self, name: str) -> Callable[..., Any]:
        def call(*arguments: Any, **options: Any) -> Any:
            options.pop("timeout", None)
            self.asked.append((name, *arguments, options) if options else (name, *arguments))
            return self._answers[name](*arguments, **options) if name in self._answers else None

        return call


class ScriptedCommands:
    """Runs commands against a `ScriptedStore`."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
        self._monkeypatch, self._command = monkeypatch, CommandRunner(capsys)
        self.err = ""

    def to(self, store: ScriptedStore) -> None:
        self._monkeypatch.setattr(CliSettings, "open", lambda self, **options: store)

    def __call__(self, line: str, code: int = 0) -> str:
        """Run a command and return its stdout. Its stderr is stored in `err`."""
        output = self._command(*line.split(), code=code)
        self.err = output.err
        return output.out

    def json(self, line: str, code: int = 0) -> Any:
        return json.loads(self(f"{line} --json", code))


def node(number: int, **facts: Any) -> NodeStatus:
    """Return a node status. Node 3, for example, has disks 31 and 32 with 3 and 4 GiB of 3 and 4 TiB used."""
    usual = {
        "live": True,
        "voter": True,
        "incarnation": 10 + number,
        "address": f"10.0.0.{number}:7440",
        "zone": ("hall", f"rack-{number}"),
        "disks": (
            (10 * number + 1, number * TiB, number * GiB, "active"),
            (10 * number + 2, (number + 1) * TiB, (number + 1) * GiB, "suspect"),
        ),
    }
    return NodeStatus(number, **(usual | facts))


def status(*nodes: NodeStatus, **facts: Any) -> Status:
    usual = {
        "cluster": "lab",
        "revision": 77,
        "leader": 1,
        "term": 5,
        "nodes": nodes,
        "volumes": (
            VolumeView(1, "photos", "bucket", "replicated(3)", 4, 2),
            VolumeView(2, "vm", "block", "ec(4,2)", 6, 3),
        ),
        "facts": (),
        "sentence": "All data is safe.",
        "severity": 0,
    }
    return Status(**(usual | facts))


def fact(code: str, **facts: Any) -> Fact:
    usual = {
        "severity": "warning", "what": f"What of {code}.", "since": 0.0, "meaning": f"Meaning of {code}.",
        "doing": f"Doing about {code}.", "advice": f"Advice on {code}.",
    }  # fmt: skip
    return Fact(code, **(usual | facts))


class Terminal(io.TextIOWrapper):
    def __init__(self, is_live: bool = True) -> None:
        super().__init__(io.BytesIO(), "utf-8")
        self._is_live = is_live

    def isatty(self) -> bool:
        return self._is_live

    def shown(self) -> str:
        self.flush()
        assert isinstance(self.buffer, io.BytesIO)
        return self.buffer.getvalue().decode()


def on_terminal(monkeypatch: pytest.MonkeyPatch) -> Terminal:
    """Replace stderr with a fake terminal. Call this in the test: pytest resets stderr after fixtures."""
    terminal = Terminal()
    monkeypatch.setattr(sys, "stderr", terminal)
    return terminal
