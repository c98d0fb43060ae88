"""Clusters of the releases that the gate omits can be started, read and written."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.integration.processes.test_released_clusters import (
    GATE_RELEASES,
    RELEASES_DIRECTORY,
    check_cluster,
)

RELEASES = {archive.parent.name for archive in RELEASES_DIRECTORY.glob("*/cluster.tar.xz")}


@pytest.mark.parametrize("commit", sorted(RELEASES.difference(GATE_RELEASES)))
def test_an_older_cluster_is_started_read_and_written(commit: str, tmp_path: Path) -> None:
    check_cluster(RELEASES_DIRECTORY / commit, tmp_path)
