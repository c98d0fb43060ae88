"""Released gateways never let a key with prefixes read outside them. Commit 5685fc84 knows no prefixes."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

import blockstore
from blockstore.daemon.local_cluster import LocalCluster
from tests.support.processes.release import released
from tests.support.s3.harness import send, signed
from tests.support.waiting import wait_for


@pytest.mark.parametrize(
    ("commit", "inside", "refusal"),
    [("5685fc84", 403, "InvalidAccessKeyId"), ("69d78c8f", 200, "AccessDenied")],
)
def test_released_gateway_enforces_or_refuses_prefix_keys(
    tmp_path: Path, commit: str, inside: int, refusal: str
) -> None:
    with (
        LocalCluster.create(tmp_path / "lab", 1) as cluster,
        blockstore.connect(cluster.location, credentials=cluster.credentials) as store,
    ):
        bucket = store.create_bucket("photos")
        for name in ("users/7/a", "users/8/a"):
            bucket.put(name, b"x")
        prefixes = [("photos", "users/7/")]
        whole = store.create_access_key("AKIAWHOLE", "read", secret="a/b+c= secret")
        limited = [
            store.create_access_key("generated", "read", prefixes=prefixes),
            store.create_access_key("supplied", "read", prefixes=prefixes, secret="a/b+c= secret"),
        ]
        line = [
            *released(commit), sys.executable, "-m", "blockstore_cli.main", "s3", "serve",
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
                port = int(address[1])
                responses = [
                    send(port, "GET", target, None, signed(port, key, "GET", target))
                    for key in (whole, *limited)
                    for target in ("/photos/users/7/a", "/photos/users/8/a")
                ]
            finally:
                gateway.kill()
    assert [response.status for response in responses] == [200, 200, inside, 403, inside, 403]
    assert {response.code for response in responses if response.status == 403} == {refusal}
