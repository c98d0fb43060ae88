"""The metrics port of a real node reveals names only to a request with the node's token."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path

import pytest

import blockstore
from blockstore.daemon.local_cluster import find_free_ports
from blockstore.daemon.setup import setup
from blockstore.mirroring import control_requests
from blockstore_cli import main
from tests.support.waiting import LIMIT_SECONDS, wait_for

TOKEN = "0123456789abcdef0123456789abcdef"
PATHS = ("/metrics", "/healthz", "/may-stop", "/all-may-stop", "/other")
NAMES = ("private-bucket", "private-peer", "/private-repository", "private-*")


@contextmanager
def run_node(directory: Path, *options: str) -> Iterator[tuple[str, str]]:
    """Run a cluster of one node, and yield its location and its metrics address."""
    setup.init_cluster(directory, name="lab", listen=f"127.0.0.1:{find_free_ports(1)}", security="plain")
    start = [sys.executable, "-m", "blockstore_cli.main", "node", "start", str(directory), "--ready-json"]
    with subprocess.Popen([*start, *options], stdout=subprocess.PIPE) as node:
        try:
            assert node.stdout is not None
            ready = json.loads(node.stdout.readline())
            yield f"tcp://{ready['address']}", ready["metrics"]
        finally:
            node.kill()


def fetch(address: str, path: str, token: str = "") -> tuple[int, str]:
    with closing(HTTPConnection(address, timeout=LIMIT_SECONDS)) as connection:
        connection.request("GET", path, headers={"Authorization": f"Bearer {token}"} if token else {})
        response = connection.getresponse()
        return response.status, response.read().decode()


def create_names(location: str) -> None:
    """Create a volume, a limit, a peer and a backup, with health checks that name them."""

    async def add_mirror(store) -> None:
        await control_requests.add_peer(store._cluster, "private-peer", location, b"", 30)
        session = store._session("private-bucket", "bucket")
        await control_requests.add_mirror(session, "private-peer", "missing", 30)

    with blockstore.connect(location) as store:
        bucket = store.create_bucket("private-bucket")
        bucket.put("key", b"value")
        bucket.set_quota(objects=1)
        store.set_limit("private-*", bytes=1)
        store._bridge.run(add_mirror)
        store._note_backup_run("/private-repository", "private-bucket", 1, "failed", "")


def test_port_reveals_no_names_by_default(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with run_node(tmp_path / "node") as (location, address):
        create_names(location)
        awaited = ('code="quota-near"', 'code="limit-near"', "_volume_keys{", "_backup_outcome{", "_lag_")
        text = wait_for(lambda: fetch(address, "/metrics")[1], lambda text: all(x in text for x in awaited))
        assert "private" not in text + "".join(fetch(address, path)[1] for path in PATHS)
        assert fetch(address, "/metrics", TOKEN)[0] == 401

        main.run(["cluster", "status", "--json", "--store", location])
        (volume,) = json.loads(capsys.readouterr().out)["volumes"]
        assert f'_volume_keys{{node="1",volume="id:{volume["id"]}",kind="bucket"}}' in text
        assert f'code="quota-near",subject="id:{volume["id"]}"' in text


def test_only_the_token_reveals_names(tmp_path: Path) -> None:
    (file := tmp_path / "token").touch(0o600)
    file.write_text(f"{TOKEN}\n")
    with run_node(tmp_path / "node", "--metrics-token-file", str(file)) as (location, address):
        create_names(location)
        wait_for(
            lambda: fetch(address, "/metrics", TOKEN)[1],
            lambda text: all(f'="{name}"' in text for name in NAMES),
        )
        assert "private" not in "".join(fetch(address, path)[1] for path in PATHS)
        assert {fetch(address, path, TOKEN[:-1])[0] for path in PATHS} == {401}
