"""Nodes of release 199d93c refuse multipart uploads, and its clients see only the finished object."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest
import trio

from blockstore import aio
from blockstore.codec.checksum import crc32c
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.errors import InvalidRequest, PreconditionFailed
from blockstore.ids import MiB
from blockstore.models.bucket import encode_meta
from blockstore.objects.multipart import MultipartUploads
from blockstore.objects.streaming import put_pieces
from blockstore_cli.dev import wait_until_settled
from tests.support.processes.release import CURRENT_SOURCE, released
from tests.support.processes.released_scripts import CREATE_SINGLE_NODE, RUN_COMMANDS
from tests.support.waiting import async_wait_until

LARGE = bytes(range(256)) * 4_096
assert len(LARGE) == MiB


class PieceSource:
    def __init__(self, *pieces: bytes) -> None:
        self._pieces = iter(pieces)

    async def next(self) -> bytes:
        return next(self._pieces, b"")


def older(cluster: LocalCluster, *lines: str) -> list[list[dict]]:
    environment = os.environ | {
        "BLOCKSTORE": cluster.location,
        "BLOCKSTORE_CREDENTIALS": str(cluster.credentials),
        "BLOCKSTORE_BACKUP_PASSPHRASE": "for this test alone",
    }
    command = [
        *released("199d93c"),
        sys.executable,
        "-c",
        RUN_COMMANDS,
        json.dumps([x.split() for x in lines]),
    ]
    result = subprocess.run(
        command, env=environment, cwd=cluster.directory.parent, stdout=subprocess.PIPE, check=True
    )
    return json.loads(result.stdout)


async def with_an_older_node(cluster: LocalCluster) -> None:
    async with aio.connect(cluster.location, credentials=cluster.credentials) as store:
        bucket = await store.create_bucket("b")
        session, meta = store._session("b"), lambda _: encode_meta({}, 1.0)
        await put_pieces(session, b"small", PieceSource(b"1"), meta)
        await put_pieces(session, b"large", PieceSource(LARGE, b"end"), meta, conditions=[(b"other", 0)])
        with pytest.raises(PreconditionFailed):
            await put_pieces(session, b"large", PieceSource(LARGE), meta, expected=0)
        await session.send_keepalive(None)
        assert await bucket.read_many(["small", "large"]) == [b"1", LARGE + b"end"]
        uploads = MultipartUploads(session, time.time)
        with pytest.raises(InvalidRequest, match=r"(?i)release.*upgrade"):
            await uploads.begin("new", {})
        assert (await uploads.list(), await uploads.clear(0)) == ([], 0)
        await bucket.snapshot("before")


async def during_an_upload(cluster: LocalCluster, local_path: Path) -> None:
    async with aio.connect(cluster.location, credentials=cluster.credentials) as store:
        bucket = await store.bucket("b")
        session = store._session("b")
        await async_wait_until(lambda: session.cluster.supports_level(4, None), poll_seconds=0.05)
        uploads = MultipartUploads(session, time.time)
        upload = await uploads.begin("new", {})
        parts = [
            await uploads.put_part(upload.id, number, PieceSource(value), lambda _: {})
            for number, value in enumerate((LARGE, b"end"), 1)
        ]
        await bucket.snapshot("during")
        listed, listed_then, *differing, copied, _, backed_up, _ = await trio.to_thread.run_sync(
            older, cluster, "ls -r b", "ls -r b@during", "snapshot diff b@before",
            "snapshot diff b@before b@during", "cp -r b: ./copy", "backup init ./repository",
            "backup run ./repository", "backup restore ./repository b: ./restored",
        )  # fmt: skip
        assert (
            [entry["name"] for entry in listed]
            == [entry["name"] for entry in listed_then]
            == ["large", "small"]
        )
        assert differing == [[{"added": 0, "changed": 0, "removed": 0}]] * 2
        assert (copied[-1]["objects"], copied[-1]["left_out"], backed_up[-1]["objects"]) == (2, [], 2)
        for folder in ("copy", "restored"):
            assert sorted(os.listdir(local_path / folder)) == ["large", "small"]

        assert (await uploads.complete(upload, parts, lambda _: {})).crc == crc32c(LARGE + b"end")
        await trio.to_thread.run_sync(older, cluster, "cp b:new ./new")


def test_old_node_refuses_uploads_and_old_clients_see_only_the_result(
    tmp_path: Path,
) -> None:
    before = released("199d93c")
    subprocess.run([*before, sys.executable, "-c", CREATE_SINGLE_NODE, tmp_path / "lab"], check=True)
    with LocalCluster.open(tmp_path / "lab") as cluster:
        (node,) = cluster.nodes
        node.wrapper = before
        cluster.start()
        wait_until_settled(cluster)
        trio.run(with_an_older_node, cluster)
        node.stop()
        node.wrapper = CURRENT_SOURCE
        node.start()
        wait_until_settled(cluster)
        trio.run(during_an_upload, cluster, tmp_path)
    assert (tmp_path / "new").read_bytes() == LARGE + b"end"
