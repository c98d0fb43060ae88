"""Segmented objects: one of 1 TiB, a backup, more seeds of the model, and the clients of earlier releases."""

from __future__ import annotations

import os
import random
import subprocess
import sys
from pathlib import Path

import pytest

import blockstore
from blockstore import config
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.ids import MiB, TiB
from blockstore_cli.dev import wait_until_settled
from tests.extended.store.test_terabyte_object import WRITERS, check_bounds
from tests.integration.backup.test_large_objects import check_backup_and_restore
from tests.integration.simulation.test_large_objects import run_model
from tests.integration.simulation.test_segment_races import run_concurrent_writers
from tests.support.backup.fixtures import BackupHarness, harness  # noqa: F401
from tests.support.processes.release import released
from tests.support.waiting import wait_until


@pytest.mark.parametrize("kind", WRITERS)
def test_terabyte_object(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    check_bounds(WRITERS[kind], TiB, monkeypatch)


def test_object_of_over_24000_extents_is_backed_up_and_restored(
    harness: BackupHarness,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    check_backup_and_restore(harness, monkeypatch)


@pytest.mark.parametrize("seed", range(2, 12))
def test_random_operations(seed: int) -> None:
    run_model(seed, 100)


@pytest.mark.parametrize("seed", range(2, 8))
def test_concurrent_writers(seed: int) -> None:
    run_concurrent_writers(seed, 4)


@pytest.mark.parametrize("commit", ["7dafc12", "199d93c", "5685fc84"])
def test_older_client_gets_an_error_and_can_replace_or_delete(
    commit: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(config, "VALUE_EXTENTS_MAX", 1)
    data = random.Random(1).randbytes(9 * MiB)
    (tmp_path / "small").write_bytes(b"small")
    with LocalCluster.create(tmp_path / "lab", 1) as cluster:
        wait_until_settled(cluster)
        environment = os.environ | {
            "BLOCKSTORE": cluster.location,
            "BLOCKSTORE_CREDENTIALS": str(cluster.credentials),
        }

        def older(line: str) -> subprocess.CompletedProcess[str]:
            command = [*released(commit), sys.executable, "-m", "blockstore_cli.main", *line.split()]
            return subprocess.run(
                command, env=environment, cwd=tmp_path, capture_output=True, text=True, check=False
            )

        with blockstore.connect(cluster.location, credentials=cluster.credentials) as store:
            bucket = store.create_bucket("b")
            for name in ("one", "two"):
                bucket.put(name, data)
            bucket.snapshot("s")
            assert str(len(data)) in older("--json ls b").stdout
            reads = ["cp b:one ./one", "cp -r b: ./all", "cp -r b@s: ./then"]
            if commit != "7dafc12":
                environment["BLOCKSTORE_BACKUP_PASSPHRASE"] = "for this test alone"
                assert not older("backup init ./repository").returncode
                reads += ["cat b:one", "backup run ./repository"]
            for line in reads:
                result = older(line)
                assert result.returncode, line
                assert "Upgrade the client" in " ".join((result.stdout + result.stderr).split()), line
            assert not [path for path in tmp_path.rglob("one") if path.is_file()]

            assert not older("cp ./small b:one").returncode
            assert not older("rm b:two").returncode
            assert (bucket.get("one"), bucket.at("s").get("two")) == (b"small", data)
            for snapshot in bucket.snapshots():
                bucket.delete_snapshot(snapshot.name)
            wait_until(lambda: bucket.facts()["live_bytes"] == len(b"small"))
