"""`node may-stop` checks that the other live nodes are reachable, even if status approves the stop."""

from __future__ import annotations

import pytest

from blockstore.admin.node_info import NodeVitals
from blockstore.codec.messages import Vitals
from tests.unit.cli.scripted_store import ResultSequence, ScriptedCommands, ScriptedStore, node, status


@pytest.mark.parametrize(
    ("answering", "stopped", "exit_code"),
    [
        ((1, 2), 1, 1),
        ((1, 2), 3, 0),  # the unreachable node itself
        ((1, 2), 4, 0),  # a node that is down already
        ((1, 2, 3), 1, 0),
    ],
)
def test_stop_is_refused_if_another_live_node_does_not_respond(
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    answering: tuple[int, ...],
    stopped: int,
    exit_code: int,
) -> None:
    nodes = [node(number, may_stop=True, live=number != 4) for number in (1, 2, 3, 4)]
    vitals = [NodeVitals(Vitals(number, "1", 0.0, "", "3.11", "isa-l", 0), 0.0) for number in answering]
    run = ScriptedCommands(monkeypatch, capsys)
    run.to(ScriptedStore(status=ResultSequence(status(*nodes)), vitals=ResultSequence(vitals)))
    assert run.json(f"node may-stop {stopped}", exit_code)["may_stop"] == (exit_code == 0)


def test_failing_writes_are_only_a_warning_for_a_node(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster = status(node(1, may_stop=True, stop_warning="writes would fail"))
    run, notices = ScriptedCommands(monkeypatch, capsys), list[str]()
    monkeypatch.setattr("blockstore_cli.cluster.node.print_notice", notices.append)
    run.to(ScriptedStore(status=ResultSequence(cluster), vitals=ResultSequence([])))
    report = run.json("node may-stop 1")
    assert (report["may_stop"], report["warning"], notices) == (True, "writes would fail", [])
    run("node may-stop 1")
    assert ["writes would fail" in notice for notice in notices] == [True]
