"""Plans for draining, removing and replacing a node: size, duration and obstacles."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import pytest
from msgspec.structs import replace

from blockstore.admin.node_plan import Action, parse_digest, plan_node
from blockstore.codec.messages import NodeStatus, Status, VolumeView
from blockstore.errors import InvalidRequest, NotFound
from blockstore.ids import DiskId, GiB, MiB, NodeId, VolumeId
from blockstore.placement.assumptions import Assumptions


def node(number: int, used: int = 10 * GiB, **other: Any) -> NodeStatus:
    """Return a node with two 100 GiB disks that each hold half of `used`."""
    disks = tuple((DiskId(10 * number + first), 100 * GiB, used // 2, "active") for first in (0, 1))
    fields: dict[str, Any] = {"live": True, "zone": (f"rack{number % 2}",), "disks": disks, **other}
    return NodeStatus(NodeId(number), voter=True, incarnation=1, address="", **fields)


def status(*nodes: NodeStatus, policies: tuple[str, ...] = ("replicated(3,domain=node)",)) -> Status:
    volumes = tuple(
        VolumeView(VolumeId(number), f"v{number}", "bucket", text, 1, NodeId(1))
        for number, text in enumerate(policies, 1)
    )
    return Status("lab", 7, NodeId(1), 1, nodes, volumes, (), "All is well.", 0)


FOUR = status(*map(node, (1, 2, 3, 4)))


def test_plan_reports_bytes_duration_and_receivers() -> None:
    plan = plan_node(replace(FOUR, repair_bytes_per_second=100 * MiB), "drain", 4)
    assert (plan.action, plan.node, plan.successor) == ("drain", 4, 0)
    assert (plan.n_bytes, plan.n_nodes) == (10 * GiB, 3)
    assert plan.seconds == pytest.approx(102.4)
    assert "copied" in plan.safety
    assert plan.last_copies == ()
    slow = plan_node(FOUR, "drain", 4)
    assert slow.seconds == pytest.approx(10 * GiB / Assumptions().repair_bytes_per_second)


@dataclass(frozen=True)
class ObstacleCase:
    status: Status
    why: str
    successor: int = 0


@pytest.mark.parametrize(
    "case",
    [
        ObstacleCase(status(*map(node, (1, 2, 4))), " 2 nodes.* 3.*cluster join"),
        ObstacleCase(status(node(1), node(2), node(3, live=False), node(4)), " 2 nodes"),
        ObstacleCase(status(node(1), node(2), node(3, state="leaving"), node(4)), " 2 nodes"),
        ObstacleCase(status(*map(node, (1, 3, 4)), policies=("replicated(2,domain=zone)",)), r" 1 zone\b"),
        ObstacleCase(
            status(*map(node, (1, 2, 3, 4)), policies=("replicated(1)", "ec(2,2,domain=node)")),
            r"ec\(2,2,domain=node\).* 4",
        ),
        ObstacleCase(
            status(*(node(number, 190 * GiB) for number in (1, 2, 3)), node(4, 40 * GiB)),
            "Node 4 .*42,949,672,960 .*24,481,313,592",  # 30 GiB less the reserves of six disks.
        ),
        ObstacleCase(FOUR, "itself", successor=4),
        ObstacleCase(status(*map(node, (1, 2, 3, 4)), node(5, live=False)), "Node 5 .*offline", successor=5),
        ObstacleCase(status(*map(node, (1, 2, 3, 4)), node(5, state="paused")), "node keep 5", successor=5),
    ],
    ids=lambda case: case.why[:30],
)
def test_obstacle_is_reported_at_planning(case: ObstacleCase) -> None:
    with pytest.raises(InvalidRequest, match=case.why):
        plan_node(case.status, "drain", 4, case.successor)


def test_free_space_excludes_offline_and_leaving_nodes() -> None:
    full = [node(number, 198 * GiB) for number in (1, 2, 3)]
    for other in (node(5, 0, live=False), node(5, 0, state="leaving")):
        with pytest.raises(InvalidRequest, match="bytes free"):
            plan_node(status(*full, node(4), other), "drain", 4)
    assert plan_node(status(*full, node(4), node(5, 0)), "drain", 4).n_nodes == 4


def test_disk_domain_policy_needs_only_one_remaining_node() -> None:
    plan = plan_node(status(node(1), node(2), policies=("replicated(2,domain=disk)",)), "drain", 2)
    assert plan.n_nodes == 1


def test_unknown_node_raises_not_found() -> None:
    for number, successor in ((9, 0), (4, 9)):
        with pytest.raises(NotFound, match="node 9"):
            plan_node(FOUR, "replace", number, successor)


def test_data_loss_is_reported_only_for_dead_node_with_last_copy() -> None:
    others = [node(number) for number in (1, 2, 3)]
    lost = plan_node(status(*others, node(4, live=False, last_copies=("Bucket 'v'",))), "remove", 4)
    assert lost.last_copies == ("Bucket 'v'",)
    assert "LOST" in lost.safety
    assert "Bucket 'v'" in lost.safety
    spared = plan_node(status(*others, node(4, live=False)), "remove", 4)
    assert "rebuilt" in spared.safety
    up = plan_node(status(*others, node(4, last_copies=("Bucket 'v'",))), "remove", 4)
    assert up.last_copies == ()
    assert "LOST" not in up.safety


@pytest.mark.parametrize(("action", "successor"), [("drain", 0), ("remove", 0), ("replace", 3)])
def test_digest_encodes_action_and_nodes(action: Action, successor: int) -> None:
    assert parse_digest(plan_node(FOUR, action, 4, successor).digest) == (action, 4, successor)


@pytest.mark.parametrize("text", ["", "drain", "drain-4-0", "stop-4-0-abc", "drain-x-0-abc", "drain-4-0-a-b"])
def test_malformed_digest_is_rejected(text: str) -> None:
    with pytest.raises(InvalidRequest, match="--dry-run"):
        parse_digest(text)


def test_digest_changes_only_with_relevant_state() -> None:
    def digest(cluster_status: Status) -> str:
        return plan_node(cluster_status, "drain", 4).digest

    first, two, three, four = FOUR.nodes
    same = (
        replace(FOUR, revision=8, term=2, sentence="Still."),
        replace(FOUR, nodes=(replace(first, voter=False, incarnation=2), two, three, four)),
        replace(FOUR, nodes=(node(1, 10 * GiB + 5 * MiB), two, three, four)),
    )
    for cluster_status in same:
        assert digest(cluster_status) == digest(FOUR)
    others = (
        replace(FOUR, cluster="office"),
        replace(FOUR, nodes=(*FOUR.nodes, node(5))),
        replace(FOUR, nodes=(node(1, 60 * GiB), two, three, four)),
        replace(FOUR, nodes=(replace(first, zone=("rack9",)), two, three, four)),
        replace(FOUR, nodes=(*FOUR.nodes[:3], replace(four, live=False))),
        replace(FOUR, nodes=(*FOUR.nodes[:3], replace(four, state="leaving"))),
        status(*FOUR.nodes, policies=("replicated(2,domain=node)",)),
    )
    assert len({digest(cluster_status) for cluster_status in (FOUR, *others)}) == 1 + len(others)
