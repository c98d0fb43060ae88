"""Finds sleeps on the real clock, and upper bounds on real time, in the source of a test.

The analysis reads one file at a time. It cannot see a duration that another function measured, or whether a
call is expected to beat its `timeout` argument.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from typing import Literal, NamedTuple

Kind = Literal["sleep", "bound"]

_KEYWORDS = ("sleep", "monotonic", "perf_counter", "time()", "time_ns", "now()", "fail_a", "move_on_a")
_TIMED_WAIT = re.compile(r"\.(wait\((timeout=)?\d|wait_for\(|timeout\()")
_VIRTUAL_CLOCK = re.compile(r"autojump_clock|mock_clock|MockClock|tests\.support\.simulat")
_VIRTUAL_MODULE = re.compile(r"\n(IN_VIRTUAL_TIME = True|pytestmark = .*autojump_clock)")
_SCRIPT_SLEEP = re.compile(r"\b(time|asyncio)\.sleep\((?!0\))|from time import .*\bsleep\b")
_SCRIPT_TRIO_SLEEP = re.compile(r"\btrio\.sleep\((?!0\))")
_SYSTEM_CLOCK = re.compile(r"time\.(monotonic|perf_counter|time)(_ns)?")
_LOOP_CLOCK = re.compile(r"trio\.current_time|.*\b(caller|clock)\.now")


class Finding(NamedTuple):
    kind: Kind
    line: int


def find_real_time(source: str) -> list[Finding]:
    if not _is_suspect(source):
        return []
    tree, lines = ast.parse(source), source.split("\n")
    aliases = _find_aliases(tree.body)
    bare_names = [name for name, target in aliases.items() if target.startswith(("time.", "trio.sleep"))]
    is_all_virtual, has_virtual = bool(_VIRTUAL_MODULE.search(source)), bool(_VIRTUAL_CLOCK.search(source))
    functions = {
        node.name: node for node in tree.body if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef))
    }
    findings = []
    for statement in tree.body:
        text = "\n".join(lines[statement.lineno - 1 : statement.end_lineno])
        if not _is_suspect(text) and not any(name in text for name in bare_names):
            continue
        name = getattr(statement, "name", "")
        # The fixtures of an async test decide its clock. Other code may run on any clock of its module.
        is_async_test = isinstance(statement, ast.AsyncFunctionDef) and name.startswith("test_")
        is_virtual = is_all_virtual or (_requests_clock(name, functions) if is_async_test else has_virtual)
        findings += [Finding(kind, line) for kind, line in _Scan(statement, aliases, is_virtual).run()]
    return findings


def _is_suspect(text: str) -> bool:
    """Return False for most code, which saves parsing and walking it."""
    return any(word in text for word in _KEYWORDS) or bool(_TIMED_WAIT.search(text))


def _requests_clock(name: str, functions: dict[str, ast.FunctionDef | ast.AsyncFunctionDef]) -> bool:
    """Return True if the test or fixture is a virtual clock, or depends on one."""
    if _VIRTUAL_CLOCK.search(name):
        return True
    if (function := functions.get(name)) is None:
        return False
    requested = [arg.arg for arg in function.args.args] + list(map(ast.unparse, function.decorator_list))
    return any(_requests_clock(fixture, functions) for fixture in requested if fixture != name)


def _find_aliases(nodes: list[ast.AST] | list[ast.stmt]) -> dict[str, str]:
    return {
        alias.asname or alias.name: (f"{node.module}." if isinstance(node, ast.ImportFrom) else "")
        + alias.name
        for node in nodes
        if isinstance(node, (ast.Import, ast.ImportFrom))
        for alias in node.names
    }


def _last_argument(call: ast.Call) -> ast.expr | None:
    return [None, *call.args, *(keyword.value for keyword in call.keywords)][-1]


class _Scan:
    """The analysis of one top-level statement."""

    def __init__(self, statement: ast.stmt, aliases: dict[str, str], is_virtual: bool) -> None:
        self._nodes = list(ast.walk(statement))
        self._aliases = aliases | _find_aliases(self._nodes)
        self._is_virtual = is_virtual
        self._instants: set[str] = set()
        self._durations: set[str] = set()

    def run(self) -> Iterator[tuple[Kind, int]]:
        for node in self._nodes:
            if isinstance(node, ast.Assign) and isinstance(target := node.targets[0], ast.Name):
                if self._reads_clock(node.value):
                    self._instants.add(target.id)
                elif self._is_duration(node.value):
                    self._durations.add(target.id)
        for node in self._nodes:
            match node:
                case ast.Call() if kind := self._classify(node):
                    yield kind, node.lineno
                case ast.Constant(value=str(text)) if _SCRIPT_SLEEP.search(text):
                    yield "sleep", node.lineno
                case ast.Constant(value=str(text)) if not self._is_virtual and _SCRIPT_TRIO_SLEEP.search(
                    text
                ):
                    yield "sleep", node.lineno
                case ast.Assert() if any(map(self._is_bound, ast.walk(node.test))):
                    yield "bound", node.lineno

    def _resolve(self, call: ast.Call) -> str:
        if not isinstance(call.func, (ast.Name, ast.Attribute)):
            return ""
        first, dot, rest = ast.unparse(call.func).partition(".")
        return self._aliases.get(first, first) + dot + rest

    def _classify(self, call: ast.Call) -> Kind | None:
        name = self._resolve(call)
        match _last_argument(call):
            case None | ast.Constant(value=0 | None):
                return None
            case ast.Name(id="LIMIT_SECONDS") if "sleep" not in name:
                return None
        match name:
            case "time.sleep" | "asyncio.sleep":
                return "sleep"
            case "asyncio.timeout" | "asyncio.wait_for":
                return "bound"
            case "trio.sleep" | "trio.sleep_until" | "trio.move_on_after" | "trio.move_on_at":
                return None if self._is_virtual else "sleep"
            case "trio.fail_after" | "trio.fail_at":
                return None if self._is_virtual else "bound"
        return None

    def _reads_clock(self, node: ast.AST) -> bool:
        name = self._resolve(node) if isinstance(node, ast.Call) else ""
        return bool(_SYSTEM_CLOCK.fullmatch(name) or (not self._is_virtual and _LOOP_CLOCK.fullmatch(name)))

    def _is_duration(self, node: ast.AST) -> bool:
        match node:
            case ast.Name():
                return node.id in self._durations
            case ast.Call(func=ast.Name(id="abs"), args=[ast.BinOp(op=ast.Sub()) as difference]):
                return self._reads_clock(difference.left) or self._reads_clock(difference.right)
            case ast.BinOp(op=ast.Sub(), left=left) if not isinstance(node.right, ast.Constant):
                return self._reads_clock(left) or getattr(left, "id", "") in self._instants
        return False

    def _is_bound(self, node: ast.AST) -> bool:
        """Return True if asserting the expression limits the real time."""
        match node:
            case ast.Call(func=ast.Attribute(attr="wait")):
                is_number = isinstance(getattr(_last_argument(node), "value", None), (int, float))
                is_async = any(isinstance(other, ast.Await) and other.value is node for other in self._nodes)
                return is_number and len(node.args + node.keywords) == 1 and not is_async
            case ast.Compare():
                operands = [node.left, *node.comparators]
                smaller = [
                    operands[index + isinstance(op, (ast.Gt, ast.GtE))]
                    for index, op in enumerate(node.ops)
                    if isinstance(op, (ast.Lt, ast.LtE, ast.Gt, ast.GtE))
                ]
                return any(self._is_duration(side) or self._reads_clock(side) for side in smaller)
        return False
