"""Rolling upgrade plans: the next node to restart, or the obstacles."""

from __future__ import annotations

from msgspec.structs import replace

from blockstore.admin.upgrade_plan import UpgradePlan, plan_upgrade
from blockstore.codec.messages import MachineStatus, NodeStatus, Status
from blockstore.ids import NodeId
from tests.unit.mentions import mentions

OLD, NEW = "0.9.0", "0.10.0"


def status(*why_not: str, leader: int = 1, never_ran: int = 0) -> Status:
    nodes = tuple(
        NodeStatus(
            NodeId(number), True, True, int(number != never_ran), f"tcp://10.0.0.{number}:7440", (), (),
            may_stop=not why, why_not_stop=why,
        )
        for number, why in enumerate(why_not, 1)
    )  # fmt: skip
    return Status("lab", 1, NodeId(leader), 1, nodes, (), (), "", 0)


def test_the_leader_comes_last() -> None:
    plan = plan_upgrade(status("", "", ""), {1: OLD, 2: OLD, 3: NEW}, NEW)
    assert (plan.release, plan.old, plan.next, plan.obstacles) == (NEW, (1, 2), 2, ())
    assert plan_upgrade(status("", "", ""), {1: OLD, 2: NEW, 3: NEW}, OLD).next == 1
    done = plan_upgrade(status("", "", ""), {1: NEW, 2: NEW, 3: NEW}, OLD)
    assert (done.release, done.old, done.next, done.obstacles) == (NEW, (), 0, ())


def test_unstoppable_nodes_are_skipped_or_reported() -> None:
    releases = {1: OLD, 2: OLD, 3: OLD}
    assert plan_upgrade(status("", "it has the last copy", ""), releases, NEW).next == 3
    plan = plan_upgrade(status("busy", "busy", "busy"), releases, NEW)
    assert plan.next == 0
    assert plan.obstacles[0].startswith("Node 1 ")
    assert "busy" in plan.obstacles[0]


def test_no_node_is_stopped_while_another_is_offline() -> None:
    plan = plan_upgrade(status("", "", "", never_ran=3), {1: OLD}, NEW)
    assert plan.next == 0
    offline, never_started = plan.obstacles
    assert offline.startswith("Node 2 (10.0.0.2:7440) ")
    assert "release" in offline
    assert never_started.startswith("Node 3 (10.0.0.3:7440) ")
    assert "`blockstore node remove 3`" in never_started


def on_machines(layout: str, *unsafe: str, leader: int = 1) -> Status:
    """Return a status in which node i is on the machine named by letter i, and each node may stop alone."""
    plain = status(*[""] * len(layout), leader=leader)
    nodes = tuple(replace(node, machine=name) for node, name in zip(plain.nodes, layout, strict=True))
    machines = tuple(
        MachineStatus(
            name, tuple(node.node for node in nodes if node.machine == name), name not in unsafe,
            "busy" if name in unsafe else "",
        )
        for name in sorted(set(layout))
    )  # fmt: skip
    return replace(plain, nodes=nodes, machines=machines)


def follow(cluster: Status, hosts: str = "") -> list[UpgradePlan]:
    """Upgrade the nodes that each plan names, and return the plans."""
    releases = {int(node.node): OLD for node in cluster.nodes}
    plans: list[UpgradePlan] = []
    while (plan := plan_upgrade(cluster, releases, NEW, hosts=dict(enumerate(hosts, 1)))).next:
        assert plan.next in plan.next_nodes
        plans.append(plan)
        releases |= dict.fromkeys(plan.next_nodes, NEW)
    return plans


def test_machines_are_upgraded_whole_and_the_leaders_comes_last() -> None:
    plans = follow(on_machines("abcabc", leader=4))
    assert [(plan.next_machine, plan.next_nodes, plan.warnings) for plan in plans] == [
        ("b", (2, 5), ()),
        ("c", (3, 6), ()),
        ("a", (1, 4), ()),
    ]


def test_machine_that_must_not_stop_blocks_although_each_of_its_nodes_may() -> None:
    cluster = on_machines("aabbcc", "b")
    assert [plan.next_machine for plan in follow(cluster)] == ["c", "a"]
    plan = plan_upgrade(cluster, {1: NEW, 2: NEW, 3: NEW, 4: OLD, 5: NEW, 6: NEW}, NEW)
    assert (plan.next, plan.next_nodes) == (0, ())
    assert plan.obstacles == (mentions("Machine b", "busy"),)


def test_nodes_of_a_single_machine_go_one_at_a_time() -> None:
    plans = follow(on_machines("aaa", "a"))
    assert [(plan.next_machine, plan.next_nodes) for plan in plans] == [("", (2,)), ("", (3,)), ("", (1,))]
    assert plans[0].warnings == (mentions("nodes 1-3", "only node 2"),)


def test_unnamed_nodes_go_one_at_a_time_host_by_host() -> None:
    plans = follow(status(*[""] * 5), hosts="xyxyz")
    assert [plan.next_nodes for plan in plans] == [(2,), (4,), (5,), (3,), (1,)]
    assert [bool(plan.warnings) for plan in plans] == [True, True, False, True, True]


def test_distinct_machine_names_override_a_shared_host() -> None:
    assert [plan.warnings for plan in follow(on_machines("abc"), hosts="xxx")] == [(), (), ()]


def test_unreachable_machine_is_one_obstacle() -> None:
    plan = plan_upgrade(on_machines("aabbcc"), dict.fromkeys((1, 2, 3, 4), OLD), NEW)
    assert (plan.next, plan.obstacles) == (0, (mentions("Machine c"),))


def test_machines_that_writes_need_are_upgraded_node_by_node() -> None:
    cluster = on_machines("aabbcc", *"abc")
    machines = tuple(replace(machine, stops_only_writes=True) for machine in cluster.machines)
    plans = follow(replace(cluster, machines=machines))
    assert [plan.next_nodes for plan in plans] == [(3,), (4,), (5,), (6,), (2,), (1,)]
    assert plans[0].warnings == (mentions("only node 3"),)


def test_node_that_writes_need_is_upgraded_with_a_warning() -> None:
    cluster = status("", "", "")
    nodes = tuple(replace(node, stop_warning="writes would fail") for node in cluster.nodes)
    assert follow(replace(cluster, nodes=nodes))[0].warnings == (mentions("node 2", "writes would fail"),)
