"""The gateway of release 5685fc84, with access keys that only the current release can create."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import blockstore
from blockstore.daemon.local_cluster import LocalCluster
from tests.support.processes.release import released
from tests.support.s3.harness import send, signed
from tests.support.waiting import wait_for


def test_released_gateway_refuses_prefix_keys_and_accepts_supplied_secrets(tmp_path: Path) -> None:
    with (
        LocalCluster.create(tmp_path / "lab", 1) as cluster,
        blockstore.connect(cluster.location, credentials=cluster.credentials) as store,
    ):
        store.create_bucket("photos").put("users/7/a", b"x")
        prefixes = [("photos", "users/7/")]
        whole = store.create_access_key("AKIAWHOLE", "read", secret="a/b+c= secret")
        limited = [
            store.create_access_key("generated", "read", prefixes=prefixes),
            store.create_access_key("supplied", "read", prefixes=prefixes, secret="a/b+c= secret"),
        ]
        line = [
            *released("5685fc84"), sys.executable, "-m", "blockstore_cli.main", "s3", "serve",
            "--listen", "127.0.0.1:0", "--store", cluster.location, "--credentials", cluster.credentials,
        ]  # fmt: skip
        log = tmp_path / "gateway.log"
        with log.open("wb") as output, subprocess.Popen(line, stdout=output, stderr=output) as gateway:
            try:
                address = wait_for(
                    lambda: re.search(r"http://127\.0\.0\.1:(\d+)\D", log.read_text()),
                    lambda found: found or gateway.poll() is not None,
                )
                assert address, log.read_text()
                port, target = int(address[1]), "/photos/users/7/a"
                responses = [
                    send(port, "GET", target, None, signed(port, key, "GET", target))
                    for key in (whole, *limited)
                ]
            finally:
                gateway.kill()
    assert [response.status for response in responses] == [200, 403, 403]
    assert {response.code for response in responses[1:]} == {"InvalidAccessKeyId"}
