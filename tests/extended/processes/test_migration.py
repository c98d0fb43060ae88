"""Embedded stores move to a TLS cluster while a writer runs and the command is killed."""

from __future__ import annotations

import random
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

import blockstore
from blockstore.daemon.local_cluster import LocalCluster
from tests.regression.released.contents import check
from tests.regression.released.test_released import read_manifest, unpack
from tests.support.paths import ROOT
from tests.support.store.migration import describe, fill
from tests.support.waiting import LIMIT_SECONDS

KILLED_COMMAND = """
import itertools, os, signal, sys
from blockstore.client.owner_session import OwnerSession
from blockstore_cli import main

request, numbers = OwnerSession.request, itertools.count(1)

async def request_and_die(session, op, *args):
    response = await request(session, op, *args)
    if type(op).__name__ in ("ChangeRole", "WriteMirrored") and next(numbers) == int(sys.argv[1]):
        os.kill(os.getpid(), signal.SIGKILL)
    return response

OwnerSession.request = request_and_die
sys.exit(main.run(sys.argv[2:]))
"""


@pytest.fixture
def nodes(tmp_path):
    with LocalCluster.create(tmp_path / "cluster", 3) as cluster:
        yield cluster


def connect(nodes, credentials=None):
    return blockstore.connect(
        nodes.location, credentials=credentials or nodes.credentials, timeout=LIMIT_SECONDS
    )


def test_killed_migration_beside_a_writer(nodes, tmp_path) -> None:
    rng, acknowledged, stop, states = random.Random(7), {}, threading.Event(), []
    arguments = ["migrate", "--store", tmp_path / "data", "--finish", "--yes"]
    arguments += "--to", nodes.location, "--to-credentials", nodes.credentials

    def write(bucket) -> None:
        with suppress(blockstore.ReadOnlyVolume):
            while not stop.wait(0.02):
                name = f"live/{len(acknowledged)}"
                acknowledged[name] = bucket.put(name, name.encode(), timeout=LIMIT_SECONDS).etag

    with blockstore.open(tmp_path / "data") as source, ThreadPoolExecutor(1) as pool:
        fill(source, 20)
        writer = pool.submit(write, source.bucket("photos"))
        try:
            while True:
                is_read_only = source.role("photos") == "demoted"
                n_changes = rng.randrange(2, 12) if is_read_only else rng.randrange(5, 20)
                killed = [sys.executable, "-c", KILLED_COMMAND, str(n_changes), *arguments]
                code = subprocess.run(killed, timeout=LIMIT_SECONDS, check=False).returncode
                if code == 0:
                    break
                assert code == -signal.SIGKILL
                states += source.migrations().values()
        finally:
            stop.set()
        writer.result()
        expected = describe(source)
    assert acknowledged
    assert {"copying", "moved"} <= set(states)
    nodes.nodes[0].kill()
    with connect(nodes) as target:
        assert describe(target) == expected
        bucket = target.bucket("photos")
        assert {entry.name: entry.etag for entry in bucket.list("live/")} == acknowledged
        assert bucket.policy.startswith("replicated(3")
        bucket.put("after the move", b"", timeout=LIMIT_SECONDS)


def test_store_of_the_first_release_moves(nodes, tmp_path) -> None:
    release = ROOT / "tests/regression/released/7dafc12"
    with (
        blockstore.open(unpack(release / "embedded.tar.xz", tmp_path / "data")) as source,
        connect(nodes) as target,
    ):
        target.create_credential("writer", role="write", path=tmp_path / "writer.pem")
        with connect(nodes, tmp_path / "writer.pem") as writer, pytest.raises(blockstore.PermissionDenied):
            source.migrate(writer)
        result = source.migrate(target, policy="ec(2,1)", finish=True)
        assert all(volume.policy.startswith("ec(2,1") for volume in result.volumes)
        check(target, read_manifest(release / "embedded.json"))
        assert describe(target) == describe(source)
