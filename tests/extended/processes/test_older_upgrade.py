"""A cluster of any release is upgraded by stopping it first, and never runs beside this release."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest

import blockstore
from blockstore.api.internal import run_on_store
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.errors import InvalidRequest, Unavailable
from tests.regression.released import contents
from tests.regression.released.test_released import write_more
from tests.support.processes.release import CURRENT_SOURCE, released
from tests.support.processes.released_scripts import CREATE_CLUSTER
from tests.support.waiting import LIMIT_SECONDS, wait_until

RELEASES = ("7dafc12", "199d93c", "5685fc84", "1756af66", "198fc47d", "69d78c8f", "f5adc197")
CLIENT = """
import json, runpy, sys, blockstore
contents = runpy.run_path(sys.argv[1])
with blockstore.connect(sys.argv[2], credentials=sys.argv[3], timeout=120) as store:
    print(json.dumps(contents["fill"](store, ["replicated(3)"])))
"""
READER = """
import sys, blockstore
with blockstore.connect(sys.argv[2], credentials=sys.argv[3], timeout=120) as store:
    store.bucket("bucket0").put("written by the old release", b"1")
    print(store.bucket("bucket0").get("after two").decode())
"""


def run_client(commit, cluster, script):
    line = sys.executable, "-c", script, contents.__file__, cluster.location, cluster.credentials
    return subprocess.run([*released(commit), *line], stdout=subprocess.PIPE, text=True, check=True).stdout


def create_cluster(commit, directory):
    subprocess.run([*released(commit), sys.executable, "-c", CREATE_CLUSTER, directory, "4"], check=True)
    cluster = LocalCluster.open(directory)
    for node in cluster.nodes:
        node.wrapper = released(commit)
    return cluster


def connect(cluster):
    return blockstore.connect(cluster.location, credentials=cluster.credentials, timeout=LIMIT_SECONDS)


async def get_cluster_id(resources):
    return resources.cluster.cluster_id


def start_upgraded(nodes):
    for node in nodes:
        node.wrapper = ()
        node.spawn()
    for node in nodes:
        node.wait_ready()


def run_backup(source, folder, *words):
    variables = {"BLOCKSTORE_BACKUP_PASSPHRASE": "of an older release", "XDG_CONFIG_HOME": str(folder)}
    line = [*source, sys.executable, "-m", "blockstore_cli.main", *words]
    subprocess.run(line, env=os.environ | variables, stdin=subprocess.DEVNULL, check=True)


@pytest.mark.parametrize("commit", RELEASES)
def test_killed_cluster_opens_with_one_node_down_and_so_does_its_backup(commit, tmp_path):
    repository, has_backups = tmp_path / "repository", commit != "7dafc12"
    with create_cluster(commit, tmp_path / "lab") as cluster:
        cluster.start()
        manifest = json.loads(run_client(commit, cluster, CLIENT))
        if has_backups:
            store = "--store", cluster.location, "--credentials", cluster.credentials
            run_backup(released(commit), tmp_path, "backup", "init", repository)
            run_backup(released(commit), tmp_path, *store, "backup", "run", repository)
        for node in cluster.nodes:
            node.kill()
        start_upgraded(cluster.nodes[1:])
        with connect(cluster) as store:
            contents.check(store, manifest)
            write_more(store, 0)
            # The sets of that release name no cluster, so they look like those of a second store.
            choice = ("--cluster", run_on_store(store, get_cluster_id)) if commit == "199d93c" else ()
    if has_backups:
        run_backup(
            CURRENT_SOURCE, tmp_path, "--store", tmp_path / "new", "backup", "rebuild", repository, *choice
        )
        latest = {
            kind: {name: {"": views[""]} for name, views in manifest[kind].items()} for kind in manifest
        }
        with blockstore.open(tmp_path / "new") as rebuilt:
            contents.check(rebuilt, latest)


@pytest.mark.parametrize("commit", ["7dafc12", "69d78c8f"])
def test_new_node_exits_beside_an_old_one_and_an_old_one_is_ignored_later(commit, tmp_path):
    with create_cluster(commit, tmp_path / "lab") as cluster:
        cluster.start()
        manifest = json.loads(run_client(commit, cluster, CLIENT))
        with pytest.raises(InvalidRequest, match=r"before 0\.6\.0"):
            connect(cluster)
        late, *others = cluster.nodes
        others[0].stop()
        with pytest.raises(Unavailable, match=r"before 0\.6\.0 is running on nodes 1, 3"):
            start_upgraded(others[:1])
        others[0].stop()
        others[0].wrapper = released(commit)
        others[0].start()
        assert run_client(commit, cluster, READER) == "later\n"

        cluster.stop()
        start_upgraded(others)
        late.spawn()
        with connect(cluster) as store:
            wait_until(lambda: any("before 0.6.0" in fact.what for fact in store.status().facts))
            contents.check(store, manifest)
            status = store.status()
            assert [node.node for node in status.nodes if not node.live] == [late.node]
            assert late.node not in {status.leader, *(volume.owner for volume in status.volumes)}
            late.stop()
            start_upgraded([late])
            wait_until(lambda: all(node.live for node in store.status().nodes))
            write_more(store, 0)
