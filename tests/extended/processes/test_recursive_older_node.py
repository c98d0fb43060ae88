"""Batched recursive operations on volumes that a node of 0.6.0 serves."""

import subprocess
import sys

import blockstore
from blockstore.daemon.local_cluster import LocalCluster
from tests.api.trees.test_batched_directories import copy_inside, describe_local, grow_locally
from tests.support.processes.release import released
from tests.support.processes.released_scripts import CREATE_CLUSTER
from tests.support.waiting import LIMIT_SECONDS


def test_directories_and_prefixes_are_copied_and_removed(tmp_path):
    source, older = tmp_path / "in", released("f5adc197")
    subprocess.run([*older, sys.executable, "-c", CREATE_CLUSTER, tmp_path / "cluster", "1"], check=True)
    grow_locally(source, 1)
    with LocalCluster.open(tmp_path / "cluster") as cluster:
        cluster.nodes[0].wrapper = older
        cluster.start()
        with blockstore.connect(
            cluster.location, credentials=cluster.credentials, timeout=LIMIT_SECONDS
        ) as store:
            tree, bucket = store.create_file_tree("tree"), store.create_bucket("bucket")
            tree.copy_in(source, "/a")
            for path in source.rglob("*"):
                if path.is_symlink():
                    path.unlink()
                    path.write_bytes(b"was a link")
            tree.copy_in(source, "/a", replace=True)
            copy_inside(tree, "/a", "/b")
            tree.rmtree("/a")
            tree.copy_out("/b", tmp_path / "out")
            assert describe_local(tmp_path / "out") == describe_local(source)
            assert tree.check() == ([], 0)

            bucket.set_versioning()
            bucket.copy_in(source, "a")
            command = [sys.executable, "-m", "blockstore_cli.main", "--store", cluster.location]
            command += ["--credentials", cluster.credentials]
            for verb, *places in (("cp", "bucket:a", "bucket:b"), ("mv", "bucket:b", "bucket:c")):
                subprocess.run([*command, verb, "-r", *places], check=True)
            files = {f"c/{path.relative_to(source)}": path for path in source.rglob("*") if path.is_file()}
            assert {info.name for info in bucket.list("c/")} == files.keys()
            assert bucket.read_many(files) == [path.read_bytes() for path in files.values()]
            assert not list(bucket.list("b/"))
