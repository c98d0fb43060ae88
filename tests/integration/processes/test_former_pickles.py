"""What a program of release 7dafc12 pickled of a store still opens."""

from __future__ import annotations

import pickle
import subprocess
import sys
from pathlib import Path

import blockstore
from blockstore.daemon.local_cluster import LocalCluster
from tests.support.processes.release import released

WRITE = """
import pickle, sys, blockstore
with blockstore.connect(sys.argv[1], credentials=sys.argv[2]) as store:
    bucket = store.create_bucket("b")
    bucket.put("a", b"cat")
    snapshot = bucket.snapshot("v1")
    with open(sys.argv[3], "wb") as file:
        pickle.dump((store, bucket, snapshot, snapshot.samples(prefetch=0)), file)
"""


def test_a_store_its_buckets_snapshots_and_samples(tmp_path: Path) -> None:
    with LocalCluster.create(tmp_path / "c", 1) as cluster:
        assert cluster.credentials is not None
        sent = tmp_path / "pickled"
        subprocess.run(
            [*released(), sys.executable, "-c", WRITE, cluster.location, str(cluster.credentials), str(sent)],
            cwd=tmp_path, check=True,
        )  # fmt: skip
        store, bucket, snapshot, samples = pickle.loads(sent.read_bytes())
        assert isinstance(store, blockstore.Store)
        with store:
            assert store.bucket("b").get("a") == bucket.get("a") == snapshot.get("a") == b"cat"
            assert dict(next(samples)) == {"a": b"cat"}
