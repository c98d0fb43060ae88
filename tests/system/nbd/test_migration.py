"""Live migration of a QEMU guest between two NBD gateways."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

from blockstore import Store
from blockstore.ids import MiB
from tests.system.nbd.gateways import NbdGatewayProcess
from tests.system.nbd.guests import APPENDING_BOOT_SECTOR, QEMU, SECTOR, appended_sectors, started_guest
from tests.system.nbd.programs import need


@pytest.mark.parametrize(
    ("source_quits", "restarts"),
    [("before_first_write", False), ("after_first_write", False), ("after_first_write", True)],
)
def test_guest_migrates_and_returns_without_any_command(
    doors: tuple[NbdGatewayProcess, NbdGatewayProcess],
    store: Store,
    name: str,
    source_quits: str,
    restarts: bool,
) -> None:
    need(QEMU)
    door, second_door = doors
    store.create_block_device(name, MiB).write(0, APPENDING_BOOT_SECTOR)
    with ExitStack() as stack:
        guest = stack.enter_context(started_guest(door, name))
        guest.boot()
        if restarts:
            assert guest.append(b"a")
            door.kill()
            door.start()
        assert guest.append(b"a")
        for target, first, second in (
            (second_door, b"b", b"c"),
            (door, b"d", b"e"),
            (second_door, b"f", b"g"),
        ):
            source, guest = guest, stack.enter_context(started_guest(target, name, incoming=True))
            source.migrate_to(guest, target.socket.with_name("migration"))
            if source_quits == "before_first_write":
                source.quit()
            assert guest.append(first)
            if source_quits == "after_first_write":
                source.quit()
            assert guest.append(second)
        guest.quit()
    expected = (
        APPENDING_BOOT_SECTOR + bytes(SECTOR) + appended_sectors(b"aabcdefg" if restarts else b"abcdefg")
    )
    assert store.block_device(name).read(0, MiB) == expected.ljust(MiB, b"\0")
