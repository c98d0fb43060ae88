"""Replacing a dead disk and a dead machine by the guide, in a cluster of the minimum size."""

from __future__ import annotations

import itertools
import random
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from tests.system.machines import install_guide
from tests.system.machines.cluster import MachineCluster
from tests.system.machines.machine import boot, cut_power
from tests.system.machines.workload import BUCKET

GUIDE = install_guide.PAGE.with_name("cluster.md")
CODED_POLICY = "ec(4,2)"
"""It needs all six nodes. Without one machine, it has enough members for reads but not for writes."""
N_CODED = 12
READ_PAUSE_SECONDS = 0.1


def the_guide_replaces_a_dead_disk(cluster: MachineCluster) -> str:
    machine = cluster.machines[1]
    with under_load(cluster, "coded-1", n_replaced=1):
        machine.break_disk("disk2")
        cluster.program.go_on()
        stopping, *joining = install_guide.blocks("Replacing the node of a dead disk", GUIDE)
        follow(cluster, [stopping])
        machine.type(
            "umount /mnt/disk2; sed -i s,/srv/disk2,/srv/disk3, /etc/fstab\n"
            "systemctl daemon-reload; mount /mnt/disk2"
        )
        follow(cluster, joining)
    return cluster.program.check_no_errors()


def the_guide_replaces_a_dead_machine(cluster: MachineCluster) -> str:
    with under_load(cluster, "coded-2", n_replaced=2):
        cut_power(cluster.machines[-1:])
        cluster.program.go_on()
        machine = cluster.machines[-1] = cluster.machines[-1].new_namesake()
        machine.make(cluster.supplies / "root")
        boot([machine])
        cluster.distribute_package("new")
        follow(cluster, install_guide.blocks("Replacing a dead machine", GUIDE))
    return f"{cluster.program.check_no_errors()}; {cluster.program.compare()}"


def follow(cluster: MachineCluster, blocks: list[tuple[list[int], list[str]]]) -> None:
    for (number,), commands in blocks:
        cluster.type(cluster.machines[number - 1], commands)


@contextmanager
def under_load(cluster: MachineCluster, coded_name: str, n_replaced: int) -> Iterator[None]:
    """Use a replicated bucket and read a coded one during the block, and check the cluster afterwards."""
    names, ending = [f"before-{number}" for number in range(N_CODED)], threading.Event()

    def read_coded() -> None:
        for name in itertools.cycle(names):
            assert coded.get(name) == coded_content(name), f"{name} has changed."
            if ending.wait(READ_PAUSE_SECONDS):
                return

    with cluster.connect() as store, cluster.program.running(), ThreadPoolExecutor(1) as pool:
        coded = store.create_bucket(coded_name, policy=CODED_POLICY)
        for name in names:
            coded.put(name, coded_content(name))
        before = cluster.wait_until_healthy()
        (policy,) = (volume.policy for volume in before.volumes if volume.name == BUCKET)
        assert policy.startswith("replicated(3"), policy
        reader = pool.submit(read_coded)
        try:
            yield
            coded.put("after", coded_content("after"))
            after = cluster.wait_until_healthy()
        finally:
            ending.set()
        reader.result()
        assert all(coded.get(name) == coded_content(name) for name in (*names, "after"))
        old, new = ({(node.machine, node.address): node.node for node in s.nodes} for s in (before, after))
        assert old.keys() == new.keys(), (old, new)
        replaced = {str(node) for node in old.values() if node not in new.values()}
        assert len(replaced) == n_replaced, (old, new)
        assert replaced <= {event.subject for event in store.audit_trail(kind="node-replaced").events}


def coded_content(name: str) -> bytes:
    """Return content that is too large for the journal, which is replicated."""
    return random.Random(name).randbytes(300_000)
