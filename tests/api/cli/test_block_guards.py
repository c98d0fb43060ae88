"""Commands refuse or force a change when an NBD gateway has claimed a block device."""

from __future__ import annotations

import pytest

from blockstore.backup.volume import BackupVolume
from blockstore.devices import guards
from blockstore.devices.claims import DeviceClaim, claim_device
from blockstore.errors import PreconditionFailed, Unavailable
from blockstore.ids import KiB
from blockstore_cli.backup import restore_device
from blockstore_cli.volumes import block, common_commands
from tests.support.command_line import command, mentions
from tests.support.embedded_store import directory, select_store, store

__all__ = ["command", "directory", "select_store", "store"]

CHANGES = [
    "block rollback vm@empty",
    "snapshot rollback vm@empty",
    "block resize vm 4K",
    "block delete vm",
    "block discard vm --offset 4K --length 4K",
    "backup restore {repository} vm: vm:",
    "backup rebuild {repository}",
]


@pytest.fixture
def device(store):
    writer = store.create_block_device("vm", 8 * KiB)
    writer.snapshot("empty")
    yield writer
    for view in store.block_devices():
        store.delete_block_device(view.name, even_held=True, force=True)


@pytest.fixture(params=CHANGES)
def change(request, command, device, tmp_path, monkeypatch):
    """The arguments of a command that would remove the device's data."""
    repository = tmp_path / "backups"
    if request.param.startswith("backup"):
        monkeypatch.setenv("BLOCKSTORE_BACKUP_PASSPHRASE", "a passphrase for the tests")
        command("backup", "init", repository)
        command("backup", "run", repository)
    device.write(4 * KiB, b"data")
    return [word.format(repository=repository) for word in request.param.split()]


def claim(store):
    async def agree(use):
        pass

    gateway, new_wake = DeviceClaim("host-7", "nbd.sock", 5.0), store._bridge.new_wake
    BackupVolume(store._bridge, store.block_devices()[0]).run(
        lambda session: claim_device(session, b"gateway1", gateway, agree, new_wake, 30)
    )


def test_command_refuses_before_asking_and_fences_with_force(command, store, device, change):
    claim(store)
    n_snapshots = len(device.snapshots())
    for options in ([], ["--yes"]):
        assert mentions(command(*change, *options, code=65).err, "host-7", "--force")
    assert mentions(command(*change, "--force", code=64).err, "host-7", "--yes")
    assert device.claim_status().in_use
    assert (len(device.snapshots()), store.block_device("vm").read(4 * KiB, 4)) == (n_snapshots, b"data")
    forced = command(*change, "--force", "--yes")
    if "delete" in change:
        assert store.block_devices() == []
        return
    assert mentions(forced.err, "host-7", "nbd forget vm")
    assert device.claim_status().fenced
    reader = store.block_device("vm")
    assert not any(reader.read(0, reader.size))
    assert mentions(command("block", "show", "vm").out, "fenced", "host-7")


def test_claim_during_the_prompt_is_noticed(command, store, device, change, monkeypatch):
    for module in (block, common_commands, restore_device):
        monkeypatch.setattr(module, "confirm", lambda *args: claim(store))
    n_snapshots = len(device.snapshots())
    command(*change, code=65)
    assert (device.claim_status().in_use, len(device.snapshots())) == (True, n_snapshots)


def test_show_names_the_host_and_growing_is_allowed(command, store, device):
    assert command("block", "show", "vm", "--json").json()["in_use"] is None
    claim(store)
    command("block", "resize", "vm", "1M")
    assert mentions(command("block", "show", "vm").out, "in use by", "host-7", "nbd.sock")
    shown = command("block", "show", "vm", "--json").json()
    assert shown["in_use"] == {"host": "host-7", "server": "nbd.sock", "since": 5.0}
    assert not shown["fenced"]


def test_write_is_refused_until_forced(command, store, device, tmp_path):
    (tmp_path / "file").write_bytes(b"x")
    claim(store)
    assert mentions(command("block", "write", "vm", tmp_path / "file", code=65).err, "host-7", "--force")
    assert (device.claim_status().in_use, store.block_device("vm").read(0, 1)) == (True, bytes(1))
    assert mentions(command("block", "write", "vm", tmp_path / "file", "--force").err, "nbd forget vm")
    assert (device.claim_status().fenced, store.block_device("vm").read(0, 1)) == (True, b"x")


def test_creating_an_existing_device_leaves_it_to_its_writer(command, store, device):
    command("block", "create", "vm", "8K", "--exist-ok")
    device.write(0, b"x")
    claim(store)
    command("block", "create", "vm", "8K", "--exist-ok")
    with pytest.raises(PreconditionFailed, match="host-7"):
        store.create_block_device("vm", 8 * KiB, exist_ok=True)
    assert store.create_block_device("vm", 8 * KiB, exist_ok=True, writable=False).read(0, 1) == b"x"
    assert device.claim_status().in_use


def test_explicit_takeover_ends_the_claim(command, store, device):
    claim(store)
    store.block_device("vm", writable=True)
    command("block", "resize", "vm", "4K", "--yes")
    assert not device.claim_status().fenced


def test_device_without_an_owner_is_deleted_only_with_even_held(command, store, device, monkeypatch):
    async def fetch_use(*args):
        raise Unavailable("no owner")

    monkeypatch.setattr(guards, "fetch_use", fetch_use)
    command("block", "delete", "vm", "--yes", code=75)
    command("block", "delete", "vm", "--yes", "--even-held")
    assert store.block_devices() == []
