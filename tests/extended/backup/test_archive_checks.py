"""A cluster checks an archive in S3, and its scheduled backups record that archive."""

from __future__ import annotations

import blockstore
from blockstore.daemon.local_cluster import LocalCluster
from tests.integration.backup.test_rebuild_coverage import SECRET, BackupSite, command, site
from tests.support.backup.s3_server import SeaweedServer, needs_server, s3
from tests.support.waiting import wait_until

__all__ = ["command", "s3", "site"]


@needs_server
def test_node_finds_a_lost_pack_in_s3(site: BackupSite, s3: SeaweedServer, monkeypatch) -> None:
    location, files = "s3://backups/watched", s3.location("watched")
    with (
        LocalCluster.create(site.directory / "lab", 1) as cluster,
        blockstore.connect(cluster.location, credentials=cluster.credentials) as store,
    ):
        for name, value in s3.settings().items():  # The running node does not inherit these.
            monkeypatch.setenv(name, value)
        site.command("backup", "init", location)
        for name in ("cold", "warm"):
            store.create_bucket(name).put("x", b"1")
        store.archive("cold", location, key=SECRET)
        store.set_backup_schedule(str(site.path), "daily=3", SECRET, node=1)
        files.delete(next(files.list("packs")).name)
        where = "--store", cluster.location, "--credentials", cluster.credentials
        site.command(*where, "archive", "watch", location)
        wait_until(lambda: any(fact.code == "archive-damaged" for fact in store.status().facts))
        wait_until(site.repository.sets)
        assert [archive.repository for archive in site.repository.sets()[0].archives] == [location]
