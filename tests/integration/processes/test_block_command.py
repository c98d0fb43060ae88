"""`blockstore block` on a cluster, and device writes while nodes are killed."""

from __future__ import annotations

import random
import threading
from pathlib import Path

import pytest

import blockstore
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.errors import TakenOver
from blockstore.ids import KiB, MiB
from blockstore_cli.dev import wait_until_settled
from tests.support.command_line import CommandRunner, command

__all__ = ["command"]

configured = pytest.mark.usefixtures("configured")


@configured
def test_device_lifecycle(command: CommandRunner, tmp_path: Path) -> None:
    created = command("block", "create", "vm1", "6M", "--policy", "replicated(3)", "--json").json()
    assert created == {"name": "vm1", "size_bytes": 6 * MiB, "policy": "replicated(3,domain=zone)"}
    assert "block device 'vm1'" in command("block", "create", "vm1", "6M", code=73).err
    assert {**created, "clone_of": ""} in (command("block", "list", "--json").json()["devices"])
    image = random.Random(1).randbytes(3 * MiB + 5)
    (tmp_path / "in").write_bytes(image)
    command("block", "write", "vm1", tmp_path / "in", "--offset", "1M")
    command("block", "snapshot", "create", "vm1@one")
    command("block", "discard", "vm1", "--offset", "2M", "--length", "1MiB", "--yes")
    command("block", "read", "vm1", tmp_path / "out")
    expected = bytearray(6 * MiB)
    expected[MiB : 4 * MiB + 5] = image
    then = bytes(expected)
    expected[2 * MiB : 3 * MiB] = bytes(MiB)
    assert (tmp_path / "out").read_bytes() == expected
    command("block", "read", "vm1@one", tmp_path / "then", "--offset", "1K", "--length", "5M")
    assert (tmp_path / "then").read_bytes() == then[KiB : KiB + 5 * MiB]
    assert command("block", "diff", "vm1@one", "--json").lines() == [
        {"change": "zeroed", "offset": 2 * MiB, "length": MiB},
        {"written_bytes": 0, "zeroed_bytes": MiB},
    ]
    command("block", "resize", "vm1", "8M")
    command("block", "snapshot", "create", "vm1@two")
    listed = command("block", "snapshot", "list", "vm1", "--json").json()["snapshots"]
    assert [(entry["name"], entry["size_bytes"]) for entry in listed] == [("one", 6 * MiB), ("two", 8 * MiB)]
    shown = command("block", "show", "vm1", "--json").json()
    assert (shown["size_bytes"], shown["snapshots"]) == (8 * MiB, ["one", "two"])
    for arguments in (
        ("show", "vm1"),
        ("list",),
        ("snapshot", "list", "vm1"),
        ("diff", "vm1@one", "vm1@two"),
    ):
        assert command("block", *arguments).out
    created = command("block", "snapshot", "together", "vm1@both", "--json").json()["snapshots"]
    assert [(entry["device"], entry["name"], entry["size_bytes"]) for entry in created] == [
        ("vm1", "both", 8 * MiB)
    ]
    command("block", "snapshot", "delete", "vm1@both", "--yes")
    command("block", "snapshot", "delete", "vm1@one", "--yes")
    assert command("block", "delete", "vm1", "--yes", "--json").json() == {"deleted": "vm1"}
    assert "block device 'vm1'" in command("block", "show", "vm1", code=66).err


@configured
def test_growing_device_does_not_fence_writer(command: CommandRunner, cluster: LocalCluster) -> None:
    with blockstore.connect(cluster.location, credentials=cluster.credentials) as store:
        writer = store.create_block_device("vm5", MiB)
        command("block", "resize", "vm5", "128MiB")
        writer.write(100 * MiB, b"goes on")
        assert "write access" in command("block", "resize", "vm5", "2M", code=64).err
        command("block", "resize", "vm5", "2M", "--yes")
        with pytest.raises(TakenOver):
            writer.write(0, b"x")
    command("block", "delete", "vm5", "--yes")


def test_killed_nodes_lose_no_acknowledged_write(tmp_path: Path) -> None:
    """The owner's node is killed during writes, then a second writer takes over and verifies them."""
    n_blocks = 64
    with (
        LocalCluster.create(tmp_path / "c", 3, security="plain") as cluster,
        blockstore.connect(cluster.location) as store,
    ):
        wait_until_settled(cluster)
        first = store.create_block_device("vm", 4 * MiB, policy="replicated(3)")
        acknowledged = [0] * n_blocks
        large = 0
        stop = threading.Event()
        refused: list[BaseException] = []

        def write(writer_index: int) -> None:
            number = 0
            while not stop.is_set():
                number += 1
                for index in range(writer_index, n_blocks, 4):
                    first.write(index * 4 * KiB, number.to_bytes(4, "big") * KiB)
                    acknowledged[index] = number

        def write_large() -> None:
            nonlocal large
            try:
                while True:
                    first.write(MiB, (large + 1).to_bytes(4, "big") * (MiB // 2))
                    large += 1
            except TakenOver as error:
                refused.append(error)

        threads = [threading.Thread(target=write, args=(writer_index,)) for writer_index in range(4)]
        ending = threading.Thread(target=write_large)
        for thread in (*threads, ending):
            thread.start()
        while not (all(acknowledged) and large):
            assert all(thread.is_alive() for thread in threads)
            threads[0].join(0.01)
        victim = next(node for node in cluster.nodes if node.node == store.block_devices()[0].owner)
        victim.kill()
        seen = list(acknowledged)
        while not all(now > then for now, then in zip(acknowledged, seen, strict=True)):
            assert all(thread.is_alive() for thread in threads)
            threads[0].join(0.01)
        stop.set()
        for thread in threads:
            thread.join()
        second = store.block_device("vm", writable=True)
        ending.join()
        assert refused
        for index, number in enumerate(acknowledged):
            assert second.read(index * 4 * KiB, 4 * KiB) == number.to_bytes(4, "big") * KiB
        spans = second.read(MiB, 2 * MiB)
        for half in (spans[:MiB], spans[MiB:]):
            assert int.from_bytes(half[:4], "big") in (large, large + 1)
            assert half == half[:4] * (MiB // 4)
