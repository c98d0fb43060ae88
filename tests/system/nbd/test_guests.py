"""QEMU guests with disks on the NBD gateway."""

from __future__ import annotations

from blockstore import Store
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.ids import KiB, MiB
from tests.system.nbd.gateways import NbdGatewayProcess, command
from tests.system.nbd.guests import QEMU, SECTOR, machine, monitored
from tests.system.nbd.programs import attempt, need, run

BOOT_CODE = bytes.fromhex(
    "31c0 8ec0"  # xor ax, ax; mov es, ax
    "bb007e 30f6"  # mov bx, 0x7e00; xor dh, dh      the buffer; head 0 of the disk in dl
    "b80102 b90200 cd13"  # mov ax, 0x0201; mov cx, 2; int 0x13      read the second sector
    "b80103 b90300 cd13"  # mov ax, 0x0301; mov cx, 3; int 0x13      write it as the third
    "88e0 0c10 e6f4"  # mov al, ah; or al, 0x10; out 0xf4, al      end qemu with the status of the BIOS
    "f4"  # hlt
)
WRITTEN = 0x10 << 1 | 1
"""The exit code of isa-debug-exit for BIOS status 0."""


def test_a_clone_of_a_template_boots_and_writes_to_its_own_disk(
    door: NbdGatewayProcess, cluster: LocalCluster, store: Store, name: str
) -> None:
    need(QEMU)
    greeting = b"from the template".ljust(SECTOR, b".")
    image = BOOT_CODE.ljust(SECTOR - 2, b"\0") + b"\x55\xaa" + greeting
    template = store.create_block_device(f"{name}-template", 16 * MiB)
    template.write(0, image)
    template.snapshot("golden")
    run(*command(cluster, "snapshot", "clone", f"{name}-template@golden", name))

    done = attempt(*machine(door, name), "-device", "isa-debug-exit,iobase=0xf4", "-boot", "reboot-timeout=0")
    assert done.returncode == WRITTEN, done.stderr
    assert store.block_device(name).read(0, 3 * SECTOR) == image + greeting
    assert template.read(0, 3 * SECTOR) == image + bytes(SECTOR)


def test_disk_in_use_is_resized_through_second_connection(
    door: NbdGatewayProcess, cluster: LocalCluster, store: Store, name: str
) -> None:
    need(QEMU)
    store.create_block_device(name, 4 * MiB)
    with monitored(machine(door, name)) as ask:

        def write(letter: str, offset: int) -> None:
            line = f'qemu-io -d disk/virtio-backend "write -P {ord(letter)} {offset} 4k"'
            assert not ask("human-monitor-command", {"command-line": line})

        write("a", 0)
        run(*command(cluster, "block", "resize", name, "8M"))
        write("b", 4 * KiB)  # the gateway is still the writer
        ask("blockdev-add", door.blockdev("second", name))
        raw = {"driver": "raw", "node-name": "raw", "file": "second", "discard": "unmap"}
        ask("blockdev-reopen", {"options": [raw]})
        ask("block_resize", {"node-name": "raw", "size": 8 * MiB})
        ask("blockdev-del", {"node-name": "first"})
        assert [disk["inserted"]["image"]["virtual-size"] for disk in ask("query-block")] == [8 * MiB]
        write("c", 7 * MiB)
    device = store.block_device(name)
    assert [device.read(offset, 1) for offset in (0, 4 * KiB, 7 * MiB)] == [b"a", b"b", b"c"]
