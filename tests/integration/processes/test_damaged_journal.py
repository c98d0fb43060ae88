"""One replica of the open journal chunk loses its end in a crash of real daemons.

`tests/search/long/test_disk_damage.py` covers the other kinds of damage and of volumes.
"""

from __future__ import annotations

from pathlib import Path

import blockstore
from blockstore.codec.files.fragment_file import LOG_START, RECORD_BYTES
from blockstore.daemon.local_cluster import LocalCluster
from blockstore_cli.dev import wait_until_settled
from chaos.file_damage import SECTOR_BYTES, read_open_journals
from tests.support.processes.disk_damage import crash, disk_of, wait_for_full_redundancy
from tests.support.waiting import LIMIT_SECONDS


def test_zeroed_last_sector_of_one_record_log_loses_no_object(tmp_path: Path) -> None:
    values = {f"{number}": b"value %d" % number for number in range(60)}
    with LocalCluster.create(tmp_path / "cluster", 3, security="plain") as cluster:
        wait_until_settled(cluster)
        with blockstore.connect(cluster.location) as store:
            bucket = store.create_bucket("b", policy="replicated(3)")
            for name, value in values.items():
                bucket.put(name, value)
            [view] = store.buckets()
        crash(cluster)
        # The next owner is usually the same node, and its own disk responds first.
        [owner] = [node for node in cluster.nodes if node.node == view.owner]
        [journal] = read_open_journals(disk_of(owner))
        n_records = len(journal.read_records())
        with journal.path.open("r+b") as file:
            file.seek(LOG_START + (n_records - 1) * RECORD_BYTES // SECTOR_BYTES * SECTOR_BYTES)
            file.write(bytes(SECTOR_BYTES))
        assert len(journal.read_records()) < n_records

        cluster.start()
        with blockstore.connect(cluster.location, timeout=LIMIT_SECONDS) as store:
            bucket = store.bucket("b")
            assert {entry.name: bucket.get(entry.name) for entry in bucket.list()} == values
            wait_for_full_redundancy(cluster, store)
