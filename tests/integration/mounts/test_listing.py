"""The number of FUSE requests that a directory listing costs."""

from __future__ import annotations

import json
import signal
import subprocess
from pathlib import Path

import blockstore
from blockstore.gateway.fuse.protocol import FuseOp
from tests.support.mounts.fixtures import MountProcess

N_FILES = 300


def test_long_listing_needs_few_requests_per_file(namespace: None, tmp_path: Path) -> None:
    """`ls -l` reads the ACL of each file, and also its label unless the mount reports it as unsupported."""
    store_path, directory = str(tmp_path / "store"), tmp_path / "m"
    directory.mkdir()
    with blockstore.open(store_path) as store:
        tree = store.create_file_tree("home")
        (tmp_path / "some").mkdir()
        for number in range(N_FILES):
            (tmp_path / "some" / f"{number}").write_text("1")
        tree.copy_in(tmp_path / "some", "/")
    mounted = MountProcess(store_path, "home", directory, program="tests.integration.mounts.counted")
    output = subprocess.run(["ls", "-l", directory], check=True, capture_output=True, text=True).stdout
    assert len(output.splitlines()) == N_FILES + 1
    mounted.process.send_signal(signal.SIGTERM)
    request_counts = json.loads(mounted.process.communicate(timeout=30)[0].splitlines()[-1])
    assert request_counts[str(FuseOp.LOOKUP)] >= 1
    assert sum(request_counts.values()) <= 3 * N_FILES + 50, request_counts
