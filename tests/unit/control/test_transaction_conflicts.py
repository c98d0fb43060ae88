"""Of two conflicting transactions built from the same state, the second is refused."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import pytest

from blockstore.codec.files.control_record import Transaction
from blockstore.control.health import muting
from blockstore.control.health.assessment import CODES
from blockstore.control.state.group_table import table_transaction
from blockstore.control.state.views import mute_key
from blockstore.control.transactions import commands, credentials
from blockstore.control.transactions.decommission import (
    DepartureChanges,
    change_node,
    change_zone,
    departure_transaction,
    remove_node,
    replace_disk,
)
from blockstore.errors import TransactionConflict
from blockstore.ids import DiskId, GiB, NodeId, VolumeId
from tests.unit.control.cluster_state import ControlStateHarness, fingerprint, listening
from tests.unit.control.test_clones import cloning

Build = Callable[[ControlStateHarness], Transaction | None]
TWO = NodeId(2)


def create(name: str, policy: str = "replicated(2)") -> Build:
    return lambda current: commands.create_volume(
        current.views, current.nodes, name=name, kind="bucket", policy=policy, exist_ok=True, created=1.0,
        request=current.requests.next(),
    )  # fmt: skip


def join(number: int) -> Build:
    return lambda base: commands.join_node(
        base.views, listening=listening(number), zone=(), fingerprint=fingerprint(number), disk_bytes=(GiB,),
        request=base.requests.next(),
    )  # fmt: skip


def start(number: int) -> Build:
    return lambda current: commands.record_node_start(
        current.views, node=NodeId(number), listening=listening(number), capacities={},
        request=current.requests.next(),
    )  # fmt: skip


def listed(name: str, number: int) -> Build:
    return lambda current: credentials.create_credential(
        current.views,
        name=name,
        role="read",
        fingerprint=fingerprint(number),
        request=current.requests.next(),
    )


def state(requested: str) -> Build:
    return lambda current: change_node(
        current.views, node=TWO, state=requested, request=current.requests.next()
    )


def zone(*requested: str) -> Build:
    return lambda current: change_zone(
        current.views, node=TWO, zone=requested, request=current.requests.next()
    )


def policy(text: str) -> Build:
    return lambda current: commands.change_policy(
        current.views, name="v", policy=text, request=current.requests.next()
    )


def mute(by: str) -> Build:
    record = muting.new_mute("node-down", "2", by, 0.0, 60.0)
    return lambda current: muting.mute(current.views, record, 0.0, CODES, (), current.requests.next())


def delete(current: ControlStateHarness) -> Transaction:
    return commands.delete_volume(current.views, name="v", request=current.requests.next())


def flatten(current: ControlStateHarness) -> Transaction | None:
    return commands.flatten_volume(current.views, name="clone", request=current.requests.next())


def independent(current: ControlStateHarness) -> Transaction | None:
    return commands.end_clone(current.views, volume=VolumeId(2), request=current.requests.next())


def lose(current: ControlStateHarness) -> Transaction:
    lost = DepartureChanges(lost=current.views.disks_of(TWO))
    return departure_transaction(current.views, lost, current.requests.next())


def empty_disk(current: ControlStateHarness) -> Transaction:
    return replace_disk(current.views, disk=DiskId(2), capacity=GiB, request=current.requests.next())[0]


def table(current: ControlStateHarness) -> Transaction:
    return table_transaction(current.views, "replicated(2)", current.requests.next())


@dataclass(frozen=True)
class Pair:
    what: str
    first: Build
    second: Build


PAIRS = (
    Pair("one name for two buckets", create("new"), create("new")),
    Pair("one id for two buckets", create("new"), create("other")),
    Pair("one id for two nodes", join(8), join(9)),
    Pair("two runs of a node", start(2), start(2)),
    Pair("one name for two certificates", listed("x", 50), listed("x", 51)),
    Pair("a node that leaves and stays", state("leaving"), state("retiring")),
    Pair("a node that moves and leaves", zone("a"), state("leaving")),
    Pair("a node that stands in two places", zone("a"), zone("b")),
    Pair("a node that starts and moves", start(2), zone("a")),
    Pair("a policy and another", policy("replicated(1)"), policy("replicated(3)")),
    Pair("two mutes of one thing", mute("ann"), mute("bob")),
    Pair("a bucket that is deleted twice", delete, delete),
    Pair("a bucket that is deleted while it gets a policy", delete, policy("replicated(3)")),
    Pair("a clone that is flattened when it is independent", independent, flatten),
    Pair("a lost disk of a node that leaves", state("leaving"), lose),
    Pair("a disk that is lost and replaced", lose, empty_disk),
    Pair("a table drawn twice", table, table),
)


def cluster() -> ControlStateHarness:
    current = ControlStateHarness(4)
    current.create("v", "replicated(2)")
    current.apply(cloning(current, "v", "clone"))
    return current


@pytest.mark.parametrize("pair", PAIRS, ids=lambda pair: pair.what)
def test_second_conflicting_transaction_is_refused(pair: Pair) -> None:
    current = cluster()
    first, second = pair.first(current), pair.second(current)
    assert first is not None
    assert second is not None
    current.apply(first)
    before = current.state.to_snapshot()
    with pytest.raises(TransactionConflict):
        current.apply(second)
    assert current.state.to_snapshot() == before


def test_independent_transactions_both_apply() -> None:
    current = cluster()
    both = [zone("a")(current), listed("x", 50)(current), mute("ann")(current), flatten(current)]
    for transaction in both:
        current.apply(transaction)
    assert current.views.modified(mute_key("node-down", "2"))


def test_a_node_that_is_removed_is_not_brought_back_by_its_start() -> None:
    current = cluster()
    late = start(2)(current)
    current.apply(remove_node(current.views, node=TWO, request=current.requests.next()))
    with pytest.raises(TransactionConflict):
        current.apply(late)
    assert current.views.node(TWO) is None
