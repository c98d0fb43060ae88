"""Rollback and deletion of a device under a running QEMU guest that reconnects."""

from __future__ import annotations

import json
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from blockstore import Store
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.ids import MiB
from tests.system.nbd.gateways import NbdGatewayProcess, command
from tests.system.nbd.guests import APPENDING_BOOT_SECTOR, QEMU, SECTOR, appended_sectors, started_guest
from tests.system.nbd.programs import attempt, need, run, wait_for

SIZE = 2 * MiB
REFUSED = 65


@pytest.fixture
def image(store: Store, name: str, tmp_path: Path) -> Iterator[bytes]:
    """The device's snapshot `clean`: a bootable ext4 file system, whose superblock the guest overwrites."""
    need(QEMU, "mkfs.ext4", "e2fsck", "qemu-io")
    run("mkfs.ext4", "-q", tmp_path / "image", f"{SIZE // MiB}M")
    content = APPENDING_BOOT_SECTOR + (tmp_path / "image").read_bytes()[SECTOR:]
    device = store.create_block_device(name, SIZE)
    device.write(0, content)
    device.snapshot("clean")
    yield content
    store.delete_block_device(name, force=True)  # A fence would fail `nbdinfo --list` in other tests.


def is_served(door: NbdGatewayProcess, name: str) -> bool:
    return not attempt("qemu-io", "-f", "raw", "-r", "-c", "read 0 4k", door.uri(name)).returncode


@pytest.mark.usefixtures("image")
def test_device_in_use_is_neither_rolled_back_nor_deleted(
    doors: tuple[NbdGatewayProcess, NbdGatewayProcess], cluster: LocalCluster, store: Store, name: str
) -> None:
    door, _ = doors
    rollback = command(cluster, "block", "rollback", f"{name}@clean", "--yes")
    delete = command(cluster, "block", "delete", name, "--yes")

    def fetch_user() -> dict[str, object] | None:
        return json.loads(run(*command(cluster, "block", "show", name, "--json")))["in_use"]

    def check_protected() -> None:
        for words in (rollback, delete):
            done = attempt(*words)
            assert done.returncode == REFUSED, done
            assert socket.gethostname() in done.stderr, done
        user = fetch_user()
        assert user
        assert (user["host"], user["server"]) == (socket.gethostname(), str(door.socket))

    with started_guest(door, name) as guest:
        guest.boot()
        assert guest.append(b"a")
        check_protected()
        assert door.forget(name).returncode == REFUSED
        assert guest.append(b"b")
        door.kill()
        check_protected()
        door.start()
        assert guest.append(b"c")
        assert store.block_device(name).read(2 * SECTOR, 3 * SECTOR) == appended_sectors(b"abc")
        guest.quit()
    wait_for(lambda: fetch_user() is None, door.process)
    run(*rollback)
    assert is_served(door, name)


@pytest.mark.parametrize("forget_on", ["connected_gateway", "stopped_gateway", "second_gateway"])
def test_forced_rollback_fences_the_guest(
    doors: tuple[NbdGatewayProcess, NbdGatewayProcess],
    cluster: LocalCluster,
    store: Store,
    name: str,
    image: bytes,
    tmp_path: Path,
    forget_on: str,
) -> None:
    door, second_door = doors
    with started_guest(door, name, reconnect_seconds=2) as guest:
        guest.boot()
        assert guest.append(b"a")
        run(*command(cluster, "block", "rollback", f"{name}@clean", "--yes", "--force"))
        assert not is_served(second_door, name)
        if forget_on == "connected_gateway":
            assert door.forget(name).returncode == REFUSED
        door.kill()
        if forget_on == "stopped_gateway":
            door.forget(name)  # Whatever it answers, the fence must stay.
        if forget_on == "second_gateway":
            assert not second_door.forget(name).returncode
        door.start()
        assert not guest.append(b"b")
        assert is_served(second_door, name) == (forget_on == "second_gateway")
        if forget_on == "connected_gateway":
            assert door.forget(name).returncode == REFUSED  # QEMU is now retrying.
        assert not guest.append(b"c")

    content = store.block_device(name).read(0, SIZE)
    (tmp_path / "result").write_bytes(content)
    run("e2fsck", "-f", "-n", tmp_path / "result")
    assert content == image
