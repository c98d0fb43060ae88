"""Commands that drain, remove and replace nodes: prompts, requests and `--wait`."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest

from blockstore.admin.node_plan import NodePlan
from blockstore.codec.messages import Fact, RepairFacts
from blockstore.errors import LastCopy
from blockstore.ids import GiB
from blockstore_cli.cluster import decommission
from tests.unit.cli.scripted_store import ResultSequence, ScriptedCommands, ScriptedStore, node, status


def plan(
    action: str, successor: int = 0, last_copies: tuple[str, ...] = (), seconds: float = 600.4
) -> NodePlan:
    return NodePlan(
        action, 3, successor, 5 * GiB, seconds, 4, "It stays safe.", f"{action}-3-1f2e", last_copies
    )


def facts(action: str, **others: object) -> dict[str, object]:
    return {
        "action": action, "node": 3, "with": 0, "bytes": 5 * GiB, "seconds": 600, "receivers": 4,
        "safety": "It stays safe.", "last_copies": [], "backups": [], "digest": f"{action}-3-1f2e", **others,
    }  # fmt: skip


@pytest.fixture
def say(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> ScriptedCommands:
    monkeypatch.setattr(decommission.time, "sleep", lambda seconds: None)
    return ScriptedCommands(monkeypatch, capsys)


def changes(store: ScriptedStore) -> list[tuple[object, ...]]:
    """Return the recorded calls, except for queries."""
    return [call for call in store.asked if call[0] not in ("plan_node", "status")]


@pytest.mark.parametrize(
    ("line", "planned"),
    [("drain 3", ("drain", 3)), ("remove 3", ("remove", 3, 0)), ("replace 3 --with 7", ("replace", 3, 7))],
)
def test_a_plan_changes_nothing(say: ScriptedCommands, line: str, planned: tuple[object, ...]) -> None:
    action, successor = str(planned[0]), 7 if "7" in line else 0
    store = ScriptedStore(plan_node=ResultSequence(plan(action, successor)))
    say.to(store)
    moved, safety, command = say(f"node {line} --dry-run").splitlines()
    assert re.search(r"5\.0 GiB .*node 3 .* 4 .* 10 min", moved)
    assert safety == "It stays safe."
    assert command.endswith(f" blockstore plan apply {action}-3-1f2e")
    assert say.json(f"node {line} --dry-run") == facts(action, **{"with": successor})
    assert store.asked == [("plan_node", *planned)] * 2


@pytest.mark.parametrize(
    ("seconds", "text"), [(1, "1 min"), (5_399, "90 min"), (5_400, "1.5 h"), (36_000, "10.0 h")]
)
def test_duration_is_shown_in_minutes_or_hours(say: ScriptedCommands, seconds: float, text: str) -> None:
    say.to(ScriptedStore(plan_node=ResultSequence(plan("drain", seconds=seconds))))
    assert f" {text}." in say("node drain 3 --dry-run")


def test_drain_runs_in_background_without_prompt(say: ScriptedCommands) -> None:
    store = ScriptedStore(plan_node=ResultSequence(plan("drain")))
    say.to(store)
    assert re.search(r"node 3 .*background", say("node drain 3"))
    assert say.json("node drain 3") == facts("drain", done=False)
    assert changes(store) == [("drain_node", 3)] * 2


@pytest.mark.parametrize("line", ["node remove 3", "node replace 3 --with 7", "plan apply remove-3-1f2e"])
def test_remove_requires_confirmation(say: ScriptedCommands, line: str) -> None:
    store = ScriptedStore(plan_node=ResultSequence(plan("remove")), apply_plan=ResultSequence(plan("remove")))
    say.to(store)
    say(line, code=64)
    assert "--yes" in say.err
    say(f"{line} --accept-loss", code=64)
    assert changes(store) == []
    assert say.json(f"{line} --yes") == facts("remove", done=False)
    assert say.json(f"{line} --yes --accept-loss")["done"] is False
    done = ("apply_plan", "remove-3-1f2e") if "apply" in line else ("remove_node", 3)
    assert changes(store) == [(*done, {"accept_loss": False}), (*done, {"accept_loss": True})]


def test_drain_plan_is_applied_without_prompt(say: ScriptedCommands) -> None:
    store = ScriptedStore(apply_plan=ResultSequence(plan("drain")))
    say.to(store)
    say("plan apply drain-3-1f2e")
    assert store.asked == [("apply_plan", "drain-3-1f2e", {"accept_loss": False})]


def test_prompt_lists_data_that_would_be_lost(say: ScriptedCommands) -> None:
    say.to(ScriptedStore(plan_node=ResultSequence(plan("remove", last_copies=("photos", "vm")))))
    say("node remove 3", code=64)
    assert re.match(r"[^?]*node 3 [^?]*\? ", say.err)
    assert "photos" not in say.err
    say("node remove 3 --accept-loss", code=64)
    assert re.match(r"[^?]*node 3 .*lose .*photos, vm\)?\? ", say.err)


def test_affected_backups_are_listed_before_removal(say: ScriptedCommands) -> None:
    say.to(ScriptedStore(plan_node=ResultSequence(replace(plan("remove"), backups=("/mnt/a", "s3://b")))))
    printed = say("node remove 3 --dry-run").splitlines()[2]
    assert re.search(r"/mnt/a, s3://b.*`blockstore backup schedule`", printed)
    assert say.json("node remove 3 --dry-run")["backups"] == ["/mnt/a", "s3://b"]
    say("node remove 3", code=64)
    assert say.err.startswith(printed)


EMPTIED = "No data remains on node 3.\n"
EMPTY = node(3, disks=((31, 10, 0, "leaving"),))
FULL = node(3, disks=((31, 10, 5, "leaving"), (32, 10, 0, "leaving")))


def test_waiting_ends_when_the_disks_are_empty(say: ScriptedCommands) -> None:
    statuses = ResultSequence(status(node(1), FULL), status(node(1), FULL), status(node(1), EMPTY))
    store = ScriptedStore(plan_node=ResultSequence(plan("drain")), status=statuses)
    say.to(store)
    assert say("node drain 3 --wait") == EMPTIED
    assert [call[0] for call in store.asked].count("status") == 3
    assert say.json("node drain 3 --wait") == facts("drain", done=True)


def test_wait_queries_other_nodes_when_removed_node_is_isolated(
    say: ScriptedCommands, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The removed node still responds with its old state, but knows no leader."""
    alone = ScriptedStore(
        plan_node=ResultSequence(plan("remove")), status=ResultSequence(status(node(1), FULL, leader=0))
    )
    others = ScriptedStore(status=ResultSequence(status(node(1), is_unfinished=False)))
    requests = []

    def connect(location: str, credentials: str | None) -> ScriptedStore:
        requests.append(location)
        return others

    monkeypatch.setattr(decommission.blockstore, "connect", connect)
    say.to(alone)
    assert EMPTIED in say("node remove 3 --yes --wait")
    assert requests == ["tcp://10.0.0.1:7440"]


def test_wait_for_removal_ends_when_repair_finishes(say: ScriptedCommands) -> None:
    rest = status(node(1), repairs=(RepairFacts(1, 2, 500, 0, 0),), is_unfinished=True)
    over = status(node(1), is_unfinished=False)
    # an older release without `is_unfinished`
    previous = status(node(1), repairs=(RepairFacts(1, 2, 500, 0, 0),))
    for first, last in ((rest, over), (previous, status(node(1)))):
        store = ScriptedStore(
            plan_node=ResultSequence(plan("remove")),
            status=ResultSequence(status(node(1), FULL), first, last),
        )
        say.to(store)
        assert say("node remove 3 --wait --yes") == EMPTIED
        assert [call[0] for call in store.asked].count("status") == 3
    unseen = status(node(1), is_unfinished=True)  # repair has not started yet
    store = ScriptedStore(plan_node=ResultSequence(plan("remove")), status=ResultSequence(unseen, rest, over))
    say.to(store)
    say("node remove 3 --wait --yes")
    assert [call[0] for call in store.asked].count("status") == 3


SILENT = status(node(1), node(3, live=False, last_copies=("photos",)))


def test_node_dying_during_removal_needs_accept_loss(say: ScriptedCommands) -> None:
    refused = LastCopy("Node 3 has the last copy of some of photos.")
    store = ScriptedStore(
        plan_node=ResultSequence(plan("remove")),
        status=ResultSequence(status(node(1), FULL), SILENT),
        remove_node=ResultSequence(None, refused),
    )
    say.to(store)
    assert say("node remove 3 --wait --yes", code=65) == ""
    assert str(refused) in say.err
    assert changes(store) == [("remove_node", 3, {"accept_loss": False})] * 2


def test_accepted_loss_is_reported(say: ScriptedCommands) -> None:
    store = ScriptedStore(
        plan_node=ResultSequence(plan("remove")),
        status=ResultSequence(SILENT, status(node(1), is_unfinished=False)),
    )
    say.to(store)
    printed = say("node remove 3 --wait --yes --accept-loss")
    assert re.search(r"node 3\b.*\bphotos\b.* lost", printed)
    assert changes(store) == [("remove_node", 3, {"accept_loss": True})] * 2


def test_a_loss_is_named_also_if_the_node_was_never_seen_dead(say: ScriptedCommands) -> None:
    lost = Fact("data-lost", "danger", "", 0.0, "", "", "", subject="photos")
    gone = status(node(1), is_unfinished=False, facts=(lost,))
    say.to(ScriptedStore(plan_node=ResultSequence(plan("remove")), status=ResultSequence(gone)))
    printed = say("node remove 3 --wait --yes --accept-loss")
    assert re.search(r"node 3\b.*\bphotos\b.* lost", printed)


def test_a_node_that_dies_while_it_is_drained_is_not_removed(say: ScriptedCommands) -> None:
    store = ScriptedStore(plan_node=ResultSequence(plan("drain")), status=ResultSequence(SILENT))
    say.to(store)
    say("node drain 3 --wait", code=75)
    assert re.match(r"Node 3 .*unreachable", say.err)
    assert changes(store) == [("drain_node", 3)]


def test_ctrl_c_does_not_cancel_drain(say: ScriptedCommands) -> None:
    say.to(ScriptedStore(plan_node=ResultSequence(plan("drain")), status=ResultSequence(KeyboardInterrupt())))
    say("node drain 3 --wait", code=130)
    assert "`blockstore node keep 3`" in say.err


def test_keep_pause_and_move_commands(say: ScriptedCommands) -> None:
    store = ScriptedStore()
    say.to(store)
    assert say.json("node keep 3") == {"node": 3, "state": "active"}
    assert say.json("node pause 3") == {"node": 3, "state": "paused"}
    assert say.json("node move 3 --zone hall-1/rack-7") == {"node": 3, "zone": ["hall-1", "rack-7"]}
    assert "hall-1/rack-7" in say("node move 3 --zone hall-1/rack-7")
    assert "no zone" in say("node move 3 --zone=")
    assert store.asked.pop() == ("move_node", 3, ())
    moved = ("move_node", 3, ("hall-1", "rack-7"))
    assert store.asked == [("keep_node", 3), ("pause_node", 3), moved, moved]
