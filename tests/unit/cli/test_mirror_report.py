"""The mirrors in the output of `cluster status`."""

from __future__ import annotations

from blockstore.codec.messages import MirrorReport, MirrorView, Status
from blockstore_cli.cluster.mirror_report import format_mirror_table, mirrors_report


def test_mirrors_with_and_without_a_report() -> None:
    report = MirrorReport(9.0, "mirror", pending_bytes=2_048, error="cut")
    mirrors = (
        MirrorView("new", 1, "tree", "berlin", "new", 10.0, 0.0, None, None),
        MirrorView("old", 2, "bucket", "berlin", "old", 10.0, 0.0, report, 30.0),
    )
    status = Status("c", 1, 1, 1, (), (), (), "", 0, mirrors=mirrors)
    fields = [(row["lag_seconds"], row["pending_bytes"], row["error"]) for row in mirrors_report(status)]
    assert fields == [(None, 0, ""), (30.0, 2_048, "cut")]
    new, old = (line.split() for line in format_mirror_table(status).splitlines()[1:])
    assert (new[:4], old[:4]) == (["new", "berlin", "-", "-"], ["old", "berlin", "mirror", "30"])
