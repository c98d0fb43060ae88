"""S3 servers with Object Lock on loopback: our own gateway, and MinIO if `minio` is on the PATH."""

from __future__ import annotations

import os
import shutil
import subprocess
import urllib.request
from contextlib import contextmanager
from types import SimpleNamespace

import pytest

import blockstore
from blockstore.daemon.local_cluster import find_free_ports
from tests.support.backup.s3_server import SeaweedServer
from tests.support.s3 import harness
from tests.support.s3.versions import BucketClient
from tests.support.waiting import wait_until


@contextmanager
def serve_gateway(folder):
    with blockstore.open(folder) as remote, harness.gateway(folder) as port:
        yield port, remote.create_access_key("backup", "write")


@contextmanager
def serve_minio(folder):
    program = shutil.which("minio")
    if program is None:
        pytest.skip("needs MinIO; install it with `micromamba install -c conda-forge minio-server`")
    port, key = find_free_ports(1), SimpleNamespace(name="backup", secret="long secret")
    environment = {"MINIO_ROOT_USER": key.name, "MINIO_ROOT_PASSWORD": key.secret, "HOME": str(folder)}
    environment |= {"MINIO_UPDATE": "off", "MINIO_BROWSER": "off", "PATH": os.environ["PATH"]}
    (folder / "data").mkdir(parents=True)
    line = [program, "server", "--quiet", "--address", f"127.0.0.1:{port}", folder / "data"]

    def is_ready():
        assert server.poll() is None, (folder / "log").read_text()[-2000:]
        try:
            urllib.request.urlopen(f"http://127.0.0.1:{port}/minio/health/cluster", timeout=5).close()
        except OSError:
            return False
        return True

    with (
        (folder / "log").open("wb") as log,
        subprocess.Popen(line, env=environment, stdout=log, stderr=log) as server,
    ):
        try:
            wait_until(is_ready, "MinIO", poll_seconds=0.2)
            yield port, key
        finally:
            server.kill()


@pytest.fixture
def vault(request, tmp_path, monkeypatch):
    """A client of the bucket `vault`, which has Object Lock. The environment points to its server."""
    with getattr(request, "param", serve_gateway)(tmp_path / "vault") as (port, key):
        for name in [name for name in os.environ if name.startswith("AWS_")]:
            monkeypatch.delenv(name)
        credentials = {"AWS_ACCESS_KEY_ID": key.name, "AWS_SECRET_ACCESS_KEY": key.secret}
        for name, value in (SeaweedServer(port).settings() | credentials).items():
            monkeypatch.setenv(name, value)
        client = BucketClient(harness.client(port, key), "vault")
        client.create_bucket(ObjectLockEnabledForBucket=True)
        yield client
        client.s3.close()


on_both_servers = pytest.mark.parametrize("vault", [serve_gateway, serve_minio], indirect=True)
