"""The example of a data set's life cycle works as written, and has the effects that it describes."""

from __future__ import annotations

from pathlib import Path

from blockstore.daemon.local_cluster import find_free_ports
from blockstore.ids import MiB
from tests.support.doc_examples import follow, prepare_reader
from tests.support.paths import ROOT

CHECKS = """python3 - <<'PYTHON'
import blockstore

with blockstore.connect() as store:
    bucket = store.bucket("speech")
    assert [entry.name for entry in bucket.list()] == ["clean/1.wav", "tmp/job.log"]
    assert bucket.rules() == [blockstore.Expiry("tmp/", days=7, id="scratch")]
    assert bucket.expiry_status().confirmed
    assert bucket.usage().quota_bytes == 10 * 2**20
PYTHON
"""
"""Runs after the example's last command, while the cluster still exists."""


def test_data_lifecycle_example(tmp_path: Path) -> None:
    first = f"blockstore dev --port {find_free_ports(n_nodes=3)} --nodes 3\n"
    second = (ROOT / "examples" / "data_lifecycle.sh").read_text()
    follow(first, second + CHECKS, folder=tmp_path, env=prepare_reader(tmp_path))
    # The snapshot holds all clips, but not the upload that exceeded the quota.
    assert sorted(path.name for path in (tmp_path / "recalled").iterdir()) == ["1.wav", "2.wav", "3.wav"]
    for node in (1, 2, 3):  # ec(2,1) puts half the size of the 6 MiB of clips on each disk.
        files = (tmp_path / f"hdd-{node}" / "fragments").rglob("*")
        assert sum(path.stat().st_size for path in files if path.is_file()) >= 3 * MiB
