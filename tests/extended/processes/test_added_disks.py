"""Disks that are added to running daemons, on small file systems of their own."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Generator
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import pytest

import blockstore
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.daemon.setup.shared_file_systems import describe_shared_file_systems
from blockstore.ids import MiB
from tests.support.waiting import LIMIT_SECONDS, wait_for, wait_until

Mount = Callable[..., Path]

DISK_MIB = 200
N_VALUES = 17
VALUE = os.urandom(8 * MiB)


@pytest.fixture
def mount(tmp_path: Path) -> Generator[Mount]:
    """A function that mounts a small file system, or a bind mount of `source`, and keeps existing files."""
    with ExitStack() as stack:

        def mount_at(name: str | Path, source: Path | None = None) -> Path:
            path, saved = tmp_path / name, tmp_path / "saved"
            path.mkdir(exist_ok=True)
            path.rename(saved)
            path.mkdir()
            what = ["--bind", str(source)] if source else ["-t", "tmpfs", "-o", f"size={DISK_MIB}m", "tmpfs"]
            result = subprocess.run(["mount", *what, str(path)], capture_output=True, check=False)
            if result.returncode:
                pytest.skip(f"mounting needs root: {result.stderr.decode().strip()}")
            stack.callback(subprocess.run, ["umount", "--lazy", str(path)], check=True)
            subprocess.run(["cp", "-a", f"{saved}/.", str(path)], check=True)
            shutil.rmtree(saved)
            return path

        yield mount_at


def resize(mounts: list[Path], n_mib: int) -> None:
    for path in mounts:
        subprocess.run(["mount", "-o", f"remount,size={n_mib}m", str(path)], check=True)


def run(cluster: LocalCluster, *args: object) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "blockstore_cli.main", *map(str, args), "--store", cluster.location]
    return subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)


def utilizations(status: blockstore.Status) -> list[float]:
    return [used / capacity for node in status.nodes for _, capacity, used, _ in node.disks]


def sum_metric(store: blockstore.Store, name: str) -> float:
    total = 0.0
    for node in store.vitals():
        with urlopen(f"http://{node.told.metrics}/metrics") as response:
            lines = response.read().decode().splitlines()
        total += sum(float(line.split()[-1]) for line in lines if line.startswith(f"blockstore_{name}{{"))
    return total


def test_disks_of_a_full_cluster_end_within_ten_points(tmp_path: Path, mount: Mount) -> None:
    with LocalCluster.create(tmp_path / "cluster", 3, security="plain") as cluster:
        cluster.stop()
        disks = [mount(node.directory / "disk-1") for node in cluster.nodes]
        resize(disks, 4 * DISK_MIB)  # Open chunks preallocate space.
        cluster.start()
        for number in range(N_VALUES):  # Each client fills a chunk of its own, which keeps the chunks small.
            with blockstore.connect(cluster.location, timeout=LIMIT_SECONDS) as store:
                store.create_bucket("b", policy="replicated(3)", exist_ok=True).put(str(number), VALUE)
        cluster.stop()  # The next owner seals the chunks.
        cluster.start()
        with blockstore.connect(cluster.location, timeout=LIMIT_SECONDS) as store:
            bucket = store.bucket("b")
            bucket.snapshot("s")
            wait_for(lambda: max(shutil.disk_usage(disk).used for disk in disks), lambda n: n < 180 * MiB)
            resize(disks, DISK_MIB)
            wait_for(store.status, lambda status: sum(fact.code == "disk-full" for fact in status.facts) == 3)
            for node in cluster.nodes:
                store.add_disk(node.node, mount(f"added-{node.node}"))

            def is_even(status: blockstore.Status) -> bool:
                shares = utilizations(status)
                has_space = all(fact.code != "disk-full" for fact in status.facts)
                return has_space and len(shares) == 6 and 0.2 < min(shares) <= max(shares) < min(shares) + 0.1

            wait_for(store.status, is_even)
            bucket.put("more", VALUE)
            assert all(bucket.get(str(number)) == VALUE for number in range(N_VALUES))
            # The progress is unknown during an election.
            assert "remaining_bytes" in wait_until(
                lambda: json.loads(run(cluster, "cluster", "status", "--json").stdout)["rebalancing"]
            )
            wait_for(lambda: sum_metric(store, "rebalance_state"), lambda total: total == 3)


def test_shared_file_system_is_reported_and_counted_once(tmp_path: Path, mount: Mount) -> None:
    shared = mount("shared")
    for name in ("a", "b"):
        (shared / name).mkdir()
    bound = mount("bound", shared / "b")
    with (
        LocalCluster.create(tmp_path / "cluster", 2, security="plain") as cluster,
        blockstore.connect(cluster.location) as store,
    ):
        first = run(cluster, "node", "add-disk", shared / "a", "--node", 1)
        assert (first.returncode, first.stderr) == (0, "")
        second = run(cluster, "node", "add-disk", bound, "--node", 2)
        assert second.returncode == 0
        assert "disk 3 of node 1" in second.stderr
        (warning,) = describe_shared_file_systems([shared / "c"], shared / "elsewhere" / "node")
        assert "disk 3 of node 1" in warning, "running daemons are found without the cluster's help"

        wait_for(
            store.status,
            lambda status: (
                [len(node.disks) for node in status.nodes] == [2, 2]
                and 0.8 < sum(node.disks[1][1] for node in status.nodes) / (DISK_MIB * MiB) < 1.1
            ),
        )

        def fetch_findings() -> list[dict[str, Any]]:
            findings = json.loads(run(cluster, "doctor", "--json").stdout)["findings"]
            return [finding for finding in findings if finding["check"] == "shared-file-system"]

        sharing = wait_for(fetch_findings, lambda findings: len(findings) == 2)
        assert [finding["verdict"] for finding in sharing] == ["ok", "advice"]
        assert "disk 3 of node 1, disk 4 of node 2" in sharing[1]["what"]
