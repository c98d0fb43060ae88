"""`upgrade-check`, `doctor` and status follow an upgrade from the previous release, and from an older one."""

from __future__ import annotations

import json
import subprocess
import sys

from blockstore.codec.feature_level import LEVEL, LEVEL_MIN, UPGRADE_PROCEDURE
from blockstore.daemon.local_cluster import LocalCluster
from blockstore_cli import main
from blockstore_cli.dev import wait_until_settled
from tests.extended.processes.test_rolling_upgrade import replace
from tests.support.processes.release import CURRENT_SOURCE, released
from tests.support.processes.released_scripts import CREATE_CLUSTER
from tests.support.waiting import wait_for, wait_until


def create_cluster(directory, commit, n_nodes):
    """Return a stopped cluster whose nodes run the release."""
    subprocess.run(
        [*released(commit), sys.executable, "-c", CREATE_CLUSTER, directory, str(n_nodes)], check=True
    )
    cluster = LocalCluster.open(directory)
    for node in cluster.nodes:
        node.wrapper = released(commit)
    return cluster


def test_old_nodes_are_reported_until_the_last_one_is_upgraded(tmp_path, capsys):
    cluster = create_cluster(tmp_path / "lab", "f5adc197", 3)

    def ask(*words):
        capsys.readouterr()
        main.run([*words, "--json", "--store", cluster.location, "--credentials", str(cluster.credentials)])
        return json.loads(capsys.readouterr().out)

    def wait_for_plan():
        return wait_for(lambda: ask("cluster", "upgrade-check"), lambda plan: not plan["obstacles"])

    def doctors_verdict():
        return {finding["check"]: finding["verdict"] for finding in ask("doctor")["findings"]}[
            "feature-level"
        ]

    with cluster:
        cluster.start()
        wait_until_settled(cluster)
        assert wait_for_plan()["old"] == [1, 2, 3]
        status = wait_for(lambda: ask("cluster", "status"), lambda status: status["severity"] == 0)
        assert status["level"] == LEVEL_MIN
        wait_for(doctors_verdict, lambda verdict: verdict == "advice")
        for _ in cluster.nodes:
            number = wait_for_plan()["next"]
            replace(cluster, cluster.nodes[number - 1], CURRENT_SOURCE)
        assert wait_for_plan()["old"] == []
        wait_until(lambda: (ask("cluster", "status")["level"], doctors_verdict()) == (LEVEL, "ok"))


def test_procedure_is_the_obstacle_of_a_cluster_before_the_previous_release(tmp_path, capsys):
    def check(*options):
        capsys.readouterr()
        store = "--store", cluster.location, "--credentials", str(cluster.credentials)
        return main.run(["cluster", "upgrade-check", *store, *options]), capsys.readouterr().out

    with create_cluster(tmp_path / "lab", "69d78c8f", 1) as cluster:
        cluster.start()
        code, text = check()
        assert code == 1
        assert UPGRADE_PROCEDURE in " ".join(text.split())
        code, report = check("--json")
        [obstacle] = json.loads(report)["obstacles"]
        assert code == 1
        assert UPGRADE_PROCEDURE in obstacle

        replace(cluster, cluster.nodes[0], CURRENT_SOURCE)
        _, report = wait_for(lambda: check("--json"), lambda result: not result[0])
        assert json.loads(report)["old"] == []
