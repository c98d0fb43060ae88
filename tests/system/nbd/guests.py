"""QEMU processes with a disk on an NBD gateway, and a one-sector guest that writes on request."""

from __future__ import annotations

import json
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from tests.support import waiting
from tests.system.nbd.gateways import NbdGatewayProcess
from tests.system.nbd.programs import LIMIT_SECONDS, running

QEMU = "qemu-system-x86_64"
SECTOR = 512
APPENDING_CODE = bytes.fromhex(
    "31c0 8ed8 8ec0"  # xor ax, ax; mov ds, ax; mov es, ax
    "bb007e b90200"  # mov bx, 0x7e00; mov cx, 2      the buffer; the second sector
    "88e0 baf803 ee"  # report: mov al, ah; mov dx, 0x3f8; out dx, al      send the status of the BIOS
    "fb f4"  # idle: sti; hlt
    "b2fd ec a801 74f7"  # mov dl, 0xfd; in al, dx; test al, 1; jz idle
    "b2f8 ec 89c5"  # mov dl, 0xf8; in al, dx; mov bp, ax      receive a letter
    "ba8000 b80102 cd13 72e2"  # mov dx, 0x80; mov ax, 0x0201; int 0x13; jc report      read sector cx
    "89ce 89e8 8840fe"  # mov si, cx; mov ax, bp; mov [bx+si-2], al      append the letter
    "41 b80103 cd13 ebd3"  # inc cx; mov ax, 0x0301; int 0x13; jmp report      write the next sector
)
APPENDING_BOOT_SECTOR = APPENDING_CODE.ljust(SECTOR - 2, b"\0") + b"\x55\xaa"
"""For each letter on the serial port, copies the last sector that it wrote to the next one, plus the letter.

The result is right only if the guest keeps its registers and reads its own writes.
"""


def appended_sectors(letters: bytes) -> bytes:
    """Return what the guest writes for `letters`, starting at the third sector."""
    return b"".join(letters[: count + 1].ljust(SECTOR, b"\0") for count in range(len(letters)))


def machine(door: NbdGatewayProcess, export: str, reconnect_seconds: int = 3600) -> list[str]:
    return [
        *(
            QEMU,
            "-nodefaults",
            "-no-user-config",
            "-display",
            "none",
            "-no-reboot",
            "-accel",
            "tcg",
            "-m",
            "32",
        ),
        *("-blockdev", json.dumps(door.blockdev("first", export) | {"reconnect-delay": reconnect_seconds})),
        *("-blockdev", "driver=raw,node-name=raw,file=first,discard=unmap"),
        *("-device", "virtio-blk-pci,id=disk,drive=raw,physical_block_size=4096,bootindex=0"),
    ]


@contextmanager
def monitored(words: list[str], *pass_fds: int) -> Iterator[Callable[..., Any]]:
    """Start a paused guest and yield a function that sends it QMP commands."""
    test_end, qemu_end = socket.socketpair()
    test_end.settimeout(LIMIT_SECONDS)
    monitor = ["-S", "-chardev", f"socket,id=qmp,fd={qemu_end.fileno()}", "-mon", "chardev=qmp,mode=control"]
    with (
        test_end,
        qemu_end,
        test_end.makefile() as responses,
        running(*words, *monitor, pass_fds=[qemu_end.fileno(), *pass_fds]),
    ):
        qemu_end.close()

        def ask(qmp_command: str, arguments: dict[str, object] | None = None) -> Any:
            test_end.sendall(json.dumps({"execute": qmp_command, "arguments": arguments or {}}).encode())
            while "return" not in (response := json.loads(responses.readline())):
                assert "error" not in response, response
            return response["return"]

        assert "QMP" in json.loads(responses.readline())
        ask("qmp_capabilities")
        yield ask


@dataclass
class Guest:
    """A QEMU process that runs `APPENDING_BOOT_SECTOR`."""

    ask: Callable[..., Any]
    serial: socket.socket

    def boot(self) -> None:
        self.ask("cont")
        assert self.has_succeeded()

    def append(self, letter: bytes) -> bool:
        """Make the guest read and write its disk. Return False if it gets an I/O error."""
        self.serial.sendall(letter)
        return self.has_succeeded()

    def has_succeeded(self) -> bool:
        """Wait for the outcome of the guest's next request."""
        [status] = self.serial.recv(1)
        return not status

    def migrate_to(self, destination: Guest, channel: Path) -> None:
        """Move the running guest to a process started with `incoming=True`. Both processes stay alive."""
        destination.ask("migrate-incoming", {"uri": f"unix:{channel}"})
        self.ask("migrate", {"uri": f"unix:{channel}"})
        for side in (self, destination):
            progress = waiting.wait_for(
                partial(side.ask, "query-migrate"),
                lambda progress: progress.get("status") in ("completed", "failed"),
                poll_seconds=0.02,
            )
            assert progress["status"] == "completed", progress
        destination.ask("cont")

    def quit(self) -> None:
        """Make QEMU disconnect cleanly, and wait until it has closed the serial port, which it does later."""
        self.ask("quit")
        while self.serial.recv(1):
            pass


@contextmanager
def started_guest(
    door: NbdGatewayProcess, export: str, *, incoming: bool = False, reconnect_seconds: int = 3600
) -> Iterator[Guest]:
    """Start a paused QEMU process, which is killed at the end of the block."""
    test_end, qemu_end = socket.socketpair()
    test_end.settimeout(LIMIT_SECONDS)
    words = machine(door, export, reconnect_seconds)
    words += ["-chardev", f"socket,id=serial,fd={qemu_end.fileno()}", "-serial", "chardev:serial"]
    words += ["-incoming", "defer"] if incoming else []
    with test_end, qemu_end, monitored(words, qemu_end.fileno()) as ask:
        qemu_end.close()
        yield Guest(ask, test_end)
