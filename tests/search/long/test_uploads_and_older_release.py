"""Clients of release 199d93c see only the finished object of a multipart upload."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from pathlib import Path

import trio

from blockstore import aio
from blockstore.codec.checksum import crc32c
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.ids import MiB
from blockstore.objects.multipart import MultipartUploads
from blockstore_cli.dev import wait_until_settled
from tests.support.processes.release import released
from tests.support.processes.released_scripts import RUN_COMMANDS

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


async def during_an_upload(cluster: LocalCluster, local_path: Path) -> None:
    async with aio.connect(cluster.location, credentials=cluster.credentials) as store:
        bucket = await store.create_bucket("b")
        await bucket.put("small", b"1")
        await bucket.put("large", LARGE + b"end")
        await bucket.snapshot("before")
        session = store._session("b")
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


def test_old_clients_see_only_the_result_of_an_upload(tmp_path: Path) -> None:
    with LocalCluster.create(tmp_path / "lab", 1) as cluster:
        wait_until_settled(cluster)
        trio.run(during_an_upload, cluster, tmp_path)
    assert (tmp_path / "new").read_bytes() == LARGE + b"end"
