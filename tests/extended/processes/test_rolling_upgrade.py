"""Rolling upgrade from the previous release, with clients of both releases running.

The test fails if the current release writes a new format before all nodes understand it. No client may get an
error, and both releases must read back every acknowledged write.
"""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import blockstore
from blockstore.admin.upgrade_plan import UpgradePlan, plan_upgrade
from blockstore.codec.feature_level import LEVEL, LEVEL_MIN, LEVELS, RELEASE_MIN
from blockstore.codec.files.control_record import decode_snapshot
from blockstore.control.member_list import MEMBERS_FILES
from blockstore.control.state.machine import ControlState
from blockstore.control.state.views import Views
from blockstore.daemon.local_cluster import LocalCluster, LocalNode
from blockstore.version import RELEASE
from blockstore_cli.dev import wait_until_settled
from tests.support.processes.release import CURRENT_SOURCE, released
from tests.support.processes.released_scripts import CREATE_CLUSTER
from tests.support.waiting import wait_for, wait_until

PROGRAM = Path(__file__).with_name("rolling_client.py")

WRITES = 15
"""The number of writes that each client must complete after each cluster change."""


def test_nodes_are_replaced_one_by_one_while_clients_of_both_releases_write(tmp_path: Path) -> None:
    before, ack_log = released("f5adc197"), tmp_path / "told"
    ack_log.mkdir()
    subprocess.run([*before, sys.executable, "-c", CREATE_CLUSTER, tmp_path / "lab", "4"], check=True)
    cluster = LocalCluster.open(tmp_path / "lab")
    first, second, third, last = cluster.nodes
    steps = [
        (first, CURRENT_SOURCE),
        (second, CURRENT_SOURCE),
        (second, before),
        (second, CURRENT_SOURCE),
        (third, CURRENT_SOURCE),
    ]
    for node in cluster.nodes:
        node.wrapper = before
    with cluster:
        cluster.start()
        wait_until_settled(cluster)
        with (
            client(cluster, before, ack_log / "older") as older,
            client(cluster, CURRENT_SOURCE, ack_log / "newer") as newer,
        ):
            for node, release in steps:
                plan = wait_for_plan(cluster)
                assert plan.next in plan.old, plan
                replace(cluster, node, release)
                older.wait_for_writes()
                newer.wait_for_writes()
            assert views(first).common_level() == LEVEL_MIN
            assert wait_for_plan(cluster).old == (last.node,)
            move_leadership_from(cluster, last, via=first)  # The leader's release writes the status.
            with blockstore.connect(f"tcp://{first.address}", credentials=cluster.credentials) as store:
                [differ] = wait_for(
                    lambda: [fact for fact in store.status().facts if fact.code == "releases-differ"],
                    lambda facts: any(
                        re.search(rf"{re.escape(RELEASE_MIN)} on node {last.node}\b", fact.what)
                        for fact in facts
                    ),
                )
            assert LEVELS[LEVEL_MIN + 1] in differ.doing  # This feature waits for the last old node.
            with blockstore.connect(f"tcp://{last.address}", credentials=cluster.credentials) as store:
                # The old node must keep the new node's feature level in the record that it rewrites.
                store.move_node(first.node, ["elsewhere"])
            replace(cluster, last, CURRENT_SOURCE)
            wait_until(lambda: views(first).common_level() == LEVEL)
            wait_until(lambda: upgrade_plan(cluster) == UpgradePlan(RELEASE, (), 0, ()))
            older.wait_for_writes()
            newer.wait_for_writes()
            with blockstore.connect(cluster.location, credentials=cluster.credentials) as store:
                bucket = store.create_bucket("settings", exist_ok=True)
                bucket.put("x", b"1")
                bucket.set_quota(objects=5)
                bucket.set_rules([blockstore.Expiry(days=1)])
                assert (bucket.usage().objects, bucket.expire().objects) == (1, 0)
        cluster.stop()
        cluster.start()
        for release in (before, CURRENT_SOURCE):
            subprocess.run(command(cluster, release, "check", ack_log), check=True)
    for node in cluster.nodes:
        assert "put_back" not in node.log.read_text(), "no node may be mistaken for a restored copy"


def replace(cluster: LocalCluster, node: LocalNode, release: tuple[str, ...]) -> None:
    """Restart the node under `release` and wait until the cluster is healthy."""
    node.stop()
    node.wrapper = release
    node.start()
    wait_until_settled(cluster)


def move_leadership_from(cluster: LocalCluster, node: LocalNode, *, via: LocalNode) -> None:
    """If the node leads the control plane, stop it until another node leads."""
    with blockstore.connect(f"tcp://{via.address}", credentials=cluster.credentials) as store:
        while wait_for(lambda: store.status().leader, bool) == node.node:
            node.stop()
            wait_for(lambda: store.status().leader, lambda leader: leader and leader != node.node)
            node.start()
            wait_until_settled(cluster)


def upgrade_plan(cluster: LocalCluster) -> UpgradePlan:
    """Return the plan that `cluster upgrade-check` would report."""
    with blockstore.connect(cluster.location, credentials=cluster.credentials) as store:
        vitals = [node.told for node in store.vitals()]
        releases = {node.node: node.release for node in vitals}
        return plan_upgrade(store.status(), releases, RELEASE, {node.node: node.level for node in vitals})


def wait_for_plan(cluster: LocalCluster) -> UpgradePlan:
    """Return the first plan without obstacles. A restart leaves chunks to repair, which block the next."""
    return wait_for(lambda: upgrade_plan(cluster), lambda plan: not plan.obstacles)


def views(node: LocalNode) -> Views:
    """Return the membership as stored on this node's disk."""
    state = ControlState()
    state.restore(decode_snapshot((node.directory / "control" / MEMBERS_FILES[0]).read_bytes()))
    return Views(state)


def command(cluster: LocalCluster, release: tuple[str, ...], action: str, ack_log: Path) -> list[str]:
    words = (*release, sys.executable, PROGRAM, action, cluster.location, cluster.credentials, ack_log)
    return [str(word) for word in words]


@dataclass(frozen=True)
class Client:
    process: subprocess.Popen[bytes]
    ack_log: Path

    def wait_for_writes(self) -> None:
        """Wait until the client has `WRITES` more acknowledged writes."""
        target = self._count_acks() + WRITES
        wait_until(lambda: self.process.poll() is not None or self._count_acks() >= target)
        assert self.process.poll() is None, (
            f"the {self.ack_log.name} client got an error; see what it printed"
        )

    def _count_acks(self) -> int:
        return self.ack_log.read_bytes().count(b"\n") if self.ack_log.exists() else 0


@contextmanager
def client(cluster: LocalCluster, release: tuple[str, ...], ack_log: Path) -> Generator[Client]:
    """Run a client for the duration of the block and check that it had no errors."""
    process = subprocess.Popen(command(cluster, release, "use", ack_log), stdin=subprocess.PIPE)
    running = Client(process, ack_log)
    try:
        running.wait_for_writes()
        yield running
    finally:
        process.communicate()  # The client exits when its stdin closes.
    assert process.returncode == 0, f"the {ack_log.name} client got an error; see what it printed"
