"""The NBD gateway as a service: its readiness under systemd, and discards on a full store."""

from __future__ import annotations

import json
import os
import select
import socket
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest
import trio

import blockstore
from blockstore import aio
from blockstore.daemon.local_cluster import find_free_ports
from blockstore.daemon.setup import setup
from blockstore.errors import NoSpace
from blockstore.ids import KiB, MiB
from tests.integration.processes.test_full_store import limit
from tests.support.nbd.harness import ENOSPC, TRIM, ZERO, NbdRejected, nbd_gateway
from tests.support.paths import ROOT
from tests.support.waiting import LIMIT_SECONDS

SECONDS_MAX = 150.0


async def test_discarding_works_on_a_full_store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    model = bytearray(os.urandom(8 * MiB))
    async with aio.open(tmp_path / "store") as store:
        await (await store.create_block_device("vm", len(model))).write(0, bytes(model))
    limit(monkeypatch, tmp_path, 0)
    async with aio.open(tmp_path / "store") as store, nbd_gateway(store, tmp_path / "door") as connect:
        other = await store.block_device("vm", writable=True)
        with trio.fail_after(LIMIT_SECONDS), suppress(NoSpace):  # Write until the store is full.
            while True:
                await other.write(0, bytes(model[: 4 * KiB]))
        client = await connect("vm")
        for command, start, end in [
            (TRIM, 0, MiB),  # The gateway's first change, for which it takes the device over.
            (TRIM, MiB + 4 * KiB, 2 * MiB - 4 * KiB),
            (TRIM, 2 * MiB, 2 * MiB + 512 * KiB),
            (TRIM, 2 * MiB + 512 * KiB, 3 * MiB),
            (ZERO, 3 * MiB + 8 * KiB, 4 * MiB + 8 * KiB),
            (TRIM, 5 * MiB - 512, 6 * MiB + 4 * KiB + 512),
            (TRIM, 7 * MiB + 512, 7 * MiB + KiB),
        ]:
            await client.ask(command, start, end - start)
            for at in range(start + -start % (4 * KiB), end - 4 * KiB + 1, 4 * KiB):
                model[at : at + 4 * KiB] = bytes(4 * KiB)
        with pytest.raises(NbdRejected) as caught:  # Unlike a trim, this must not leave data in place.
            await client.ask(ZERO, 7 * MiB + 512, 512)
        assert caught.value.args[0] == ENOSPC
        assert await client.read(0, len(model)) == model


def test_gateway_is_ready_only_when_the_store_answers(tmp_path: Path) -> None:
    assert "\nType=notify\n" in (ROOT / "packaging/blockstore-nbd.service").read_text()
    address = f"127.0.0.1:{find_free_ports(2)}"
    setup.init_cluster(tmp_path / "node", name="lab", listen=address, security="plain")
    command = [sys.executable, "-m", "blockstore_cli.main"]
    serve = [*command, "nbd", "serve", "--state", "state", "--store", f"tcp://{address}"]
    name = f"blockstore-nbd-test-{os.getpid()}"
    environment = os.environ | {"NOTIFY_SOCKET": f"@{name}"}
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(f"\0{name}")
        manager.settimeout(SECONDS_MAX)
        with subprocess.Popen(serve, cwd=tmp_path, env=environment, stderr=subprocess.PIPE) as gateway:
            try:
                assert gateway.stderr is not None
                assert select.select([manager, gateway.stderr], [], [], SECONDS_MAX)[0] == [gateway.stderr]
                assert b"waiting_for_store" in gateway.stderr.readline()
                with subprocess.Popen([*command, "node", "start", str(tmp_path / "node")]) as node:
                    try:
                        assert manager.recv(4_096) == b"READY=1"
                    finally:
                        node.kill()
            finally:
                gateway.kill()


def test_plain_gateway_greets_clients_on_loopback(tmp_path: Path) -> None:
    with blockstore.open(tmp_path / "store"):
        pass
    serve = [sys.executable, "-m", "blockstore_cli.main", "nbd", "serve", "--json", "--store", "./store"]
    serve += ["--listen", "127.0.0.1:0", "--plain", "--state", "state"]
    with subprocess.Popen(serve, cwd=tmp_path, stdout=subprocess.PIPE) as gateway:
        try:
            assert gateway.stdout is not None
            host, port = json.loads(gateway.stdout.readline())["address"].split(":")
            with socket.create_connection((host, int(port)), SECONDS_MAX) as client:
                assert client.recv(8, socket.MSG_WAITALL) == b"NBDMAGIC"
        finally:
            gateway.kill()
