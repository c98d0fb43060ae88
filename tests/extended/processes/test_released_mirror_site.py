"""A pair of which one site, with its daemon and its commands, runs an earlier release."""

from __future__ import annotations

import subprocess
import sys
from contextlib import ExitStack

import pytest

import blockstore
from blockstore.codec.feature_level import LEVEL, LEVEL_WITH_SITES
from blockstore.daemon.local_cluster import LocalCluster
from tests.support.processes.release import CURRENT_SOURCE, released
from tests.support.processes.released_scripts import CREATE_SINGLE_NODE
from tests.support.waiting import LIMIT_SECONDS, wait_until


def start_sites(stack, tmp_path, prefixes):
    clusters, stores = {}, {}
    for site, prefix in prefixes.items():
        subprocess.run([*prefix, sys.executable, "-c", CREATE_SINGLE_NODE, tmp_path / site], check=True)
        cluster = clusters[site] = LocalCluster.open(tmp_path / site)
        [node] = cluster.nodes
        node.wrapper = prefix
        stack.callback(node.kill)
        node.start(LIMIT_SECONDS)
        stores[site] = stack.enter_context(
            blockstore.connect(cluster.location, credentials=cluster.credentials)
        )
        stores[site].create_credential("peer", "mirror", tmp_path / f"{site}.pem")
    return clusters, stores


@pytest.mark.parametrize("old", ["berlin", "munich"])
@pytest.mark.parametrize(
    ("commit", "level"), [("1756af66", 5), ("198fc47d", 6), ("69d78c8f", 7), ("f5adc197", 8)]
)
def test_copy_switchover_forced_promotion_and_failback(tmp_path, old, commit, level):
    new = "munich" if old == "berlin" else "berlin"
    prefixes = {old: released(commit), new: CURRENT_SOURCE}
    limited = old if level < LEVEL_WITH_SITES else None  # This site has no `--all` and copies no settings.

    def run(site, command):
        options = ["--store", clusters[site].location, "--credentials", clusters[site].credentials]
        program = [*prefixes[site], sys.executable, "-m", "blockstore_cli.main"]
        subprocess.run([*program, *command.split(), *options], check=True)

    def change(site, command):
        run(site, f"mirror {command} {'photos' if site == limited else '--all'}")

    def expect_copy(source, target, name, quota):
        primary, mirror = stores[source].bucket("photos"), stores[target].bucket("photos")
        primary.set_quota(quota)
        primary.put(name, name.encode())
        wait_until(lambda: name in [info.name for info in mirror.list()])
        assert (mirror.get(name), mirror.role()) == (name.encode(), "mirror")
        if target == limited:
            mirror.set_quota(quota)
        elif target == old:  # Only its own job copies settings, which it does after the data.
            wait_until(lambda: mirror.usage().quota_bytes == quota)
        assert stores[new].sync_mirror("photos").differing_settings == ()
        assert mirror.usage() == primary.usage()

    with ExitStack() as stack:
        clusters, stores = start_sites(stack, tmp_path, prefixes)
        assert stores[old].status().level == level
        stores["berlin"].create_bucket("photos")
        for site, peer in (("munich", "berlin"), ("berlin", "munich")):
            stores[site].add_peer(peer, clusters[peer].location, credentials=tmp_path / f"{peer}.pem")
            change(site, f"add --peer {peer} --every 1s")
        change("munich", "sync")
        expect_copy("berlin", "munich", "copied", 10_000)
        problems = [(problem.code, problem.subject) for problem in stores[new].check_mirrors().problems]
        assert (("unchecked", "access-keys") in problems) == bool(limited)

        change("berlin", "demote")
        change("munich", "promote")
        expect_copy("munich", "berlin", "switched", 20_000)
        change("berlin", "promote --force --yes")
        expect_copy("berlin", "munich", "forced", 30_000)
        assert stores["munich"].bucket("photos").at("diverged-2").get("switched") == b"switched"
        change("berlin", "demote")
        change("munich", "promote")
        expect_copy("munich", "berlin", "returned", 40_000)
        assert len(list(stores["berlin"].bucket("photos").list())) == 4


def test_released_mirror_receives_current_objects_and_the_history_after_its_upgrade(tmp_path):
    with ExitStack() as stack:
        clusters, stores = start_sites(stack, tmp_path, {"new": CURRENT_SOURCE, "old": released("1756af66")})
        source = stores["new"].create_bucket("vault")
        source.set_lock(mode="compliance", days=1)
        first = source.put("key", b"first").sequence
        for site, peer in (("old", "new"), ("new", "old")):
            stores[site].add_peer(peer, clusters[peer].location, credentials=tmp_path / f"{peer}.pem")
            stores[site].add_mirror("vault", peer=peer, every=1)
        mirror = stores["old"].bucket("vault")
        wait_until(lambda: mirror.exists("key"))
        source.put("key", b"second")
        wait_until(lambda: mirror.get("key") == b"second")
        wait_until(lambda: stores["new"].mirrors()[0].omits_versions)
        assert "versions" in [problem.code for problem in stores["new"].check_mirrors().problems]

        [node] = clusters["old"].nodes
        node.kill()
        node.wrapper = CURRENT_SOURCE
        node.start(LIMIT_SECONDS)
        wait_until(
            lambda: stores["old"].status().level == LEVEL and not stores["new"].mirrors()[0].omits_versions
        )
        wait_until(lambda: len(list(mirror.versions())) == 2)
        assert (mirror.get("key", version=first), mirror.versioning()) == (b"first", source.versioning())
