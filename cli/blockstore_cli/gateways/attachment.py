"""Attaching a block device as a local disk, through the kernel's NBD driver or FUSE.

    kernel:  /dev/nbdN ─────────────────────────────────────────┐
    fuse:    /dev/loopN ── the file `disk` ── qemu-storage-daemon ┴─ nbd.sock ── dedicated gateway

Each attachment has a directory with the gateway's socket, state and log. Its `record.json` identifies the
processes and the disk. PIDs and disk numbers are reused, so the record also stores the boot ID and a value
that is unique to each use. A process or disk is touched only while these values match.
"""

from __future__ import annotations

import errno
import fcntl
import hashlib
import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Final, Literal
from urllib.parse import quote

from blockstore.errors import (
    BlockStoreError,
    InvalidRequest,
    NotFound,
    PermissionDenied,
    Unavailable,
    of_path,
)
from blockstore_cli.gateways.attachment_claim import release_attachment_claim
from blockstore_cli.output import print_notice

AttachMethod = Literal["kernel", "fuse"]

DISKS: Final = Path("/sys/block")
BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")
SOCKET: Final = "nbd.sock"
"""A relative path, because the absolute one may be too long for a socket.

Child processes run in the attachment's directory.
"""
START_SECONDS: Final = 120.0
STOP_SECONDS: Final = 30.0
"""How long to wait before killing a process. A gateway takes up to ten seconds to finish its requests."""
CLOSE_SECONDS: Final = 10.0
"""How long to wait for a disk to be released. udev briefly opens a disk after it has been written to."""
POLL_SECONDS: Final = 0.02
RECONNECT_SECONDS: Final = 365 * 86_400
"""How long qemu waits for the gateway.

Blocking is better than an I/O error, which makes a file system read-only.
"""


@dataclass(slots=True)
class AttachmentRecord:
    """The contents of `record.json`. The field names are stored."""

    boot: str
    way: AttachMethod
    options: list[str]  # The gateway's options, which identify the store.
    # PID and start time, for "door" and "export".
    processes: dict[str, tuple[int, str]] = field(default_factory=dict)
    disk: str = ""  # The name in /sys/block.
    mark: str = ""


def check_root() -> None:
    """Raise PermissionDenied unless the process runs as root."""
    if os.geteuid():
        error = PermissionDenied("Attaching and detaching block devices requires root.")
        error.next_step = (
            "Run the command with sudo. Virtual machines can use `blockstore nbd serve` without root."
        )
        raise error


def choose_attach_method(wants_fuse: bool) -> AttachMethod:
    """Choose FUSE, or the kernel's NBD driver if FUSE is unavailable and `wants_fuse` is false.

    Only a disk that is attached through FUSE survives a restart of its gateway.

    Raises:
        InvalidRequest: A required program or device is missing.
    """
    packages = {"qemu-storage-daemon": "qemu-system-common", "losetup": "mount", "umount": "mount"}
    missing = [
        f"{requirement} (Debian package {package})"
        for requirement, package in packages.items()
        if not shutil.which(requirement)
    ]
    missing += [
        requirement for requirement in ("/dev/fuse", "/dev/loop-control") if not os.path.exists(requirement)
    ]
    if missing:
        if not wants_fuse and _find_free_nbd() and shutil.which("nbd-client"):
            return "kernel"
        alternative = (
            ""
            if wants_fuse
            else " Alternatively, use the kernel's NBD driver: run `modprobe nbd` and install nbd-client."
        )
        raise InvalidRequest(
            f"Cannot attach the device because this machine lacks {' and '.join(missing)}.{alternative}"
        )
    return "fuse"


class Attachment:
    """The state directory, processes and local disk of one attached device."""

    def __init__(self, state: Path, name: str) -> None:
        self.name = name
        short = f"{quote(name, safe='@')[:100]}-{hashlib.sha256(os.fsencode(name)).hexdigest()[:8]}"
        self.directory = state.resolve() / short
        self.log, self._file = self.directory / "log", self.directory / "disk"
        self._record = self.directory / "record.json"
        self._children: dict[str, subprocess.Popen[bytes]] = {}

    @contextmanager
    def locked(self) -> Generator[None]:
        """Hold the lock that serializes attaching and detaching this device."""
        try:
            self.directory.parent.mkdir(0o700, parents=True, exist_ok=True)
            with open(f"{self.directory}.lock", "a") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX)
                yield
        except BlockStoreError:
            raise
        except OSError as error:
            raise of_path(error, str(error.filename or self.directory)) from None

    def resume(self, options: list[str]) -> str | None:
        """Return the disk's path if the device is attached, and restart its gateway if that has exited."""
        record = self._read()
        disk = self._find_disk(record) if record else None
        if record is None or disk is None:
            return None
        if record.options != options:
            raise InvalidRequest(
                f"{self.name} is already attached as {disk} with different options "
                f"({' '.join(record.options)}). Detach it first. If you are attaching a device of the "
                "same name from another store, pass a separate directory with --state instead."
            )
        if record.way == "fuse" and not _is_running(record, "export"):
            raise InvalidRequest(
                f"{self.name} is attached as {disk}, but its qemu-storage-daemon has exited. Unmount the "
                f"disk and run `blockstore block detach {self.name}`."
            )
        if not _is_running(record, "door"):
            self._start_gateway(record)
            print_notice(f"Restarted the gateway of {self.name}, which had exited.")
        return disk

    def attach(self, method: AttachMethod, options: list[str], is_read_only: bool) -> str:
        """Attach the device and return the disk's path.

        The remains of an earlier attachment are removed first. A failed attempt is cleaned up.
        """
        self._clear(self._read())
        record = AttachmentRecord(_read_text(BOOT_ID), method, options)
        self.directory.mkdir(0o700)
        try:
            self._start_gateway(record)
            if method == "kernel":
                record.disk = _find_free_nbd()
                flags = ["-name", self.name, "-persist", *["-readonly"] * is_read_only]
                self._run("nbd-client", "-unix", SOCKET, f"/dev/{record.disk}", *flags)
            else:
                self._start_export(record, is_read_only)
                # No --direct-io: the FUSE export of QEMU 7.2 corrupts writes that arrive concurrently.
                flags = ["--find", "--show", "--partscan", *["--read-only"] * is_read_only]
                record.disk = Path(self._run("losetup", *flags, str(self._file))).name
            record.mark = _read_disk_identity(method, record.disk)
            self._write(record)
        except BaseException:
            with suppress(BlockStoreError):
                if disk := self._find_disk(record):
                    self._release(record, disk)
                self._clear(record)
            raise
        return f"/dev/{record.disk}"

    def detach(self, is_forced: bool) -> str | None:
        """Detach the device and return the disk's path, or None if only stale state was left.

        The gateway's writer token is deleted too, so the next attachment can take over the device from any
        writer.
        """
        if not self.directory.exists():
            error = NotFound(f"attachment of {self.name!r} in {self.directory.parent}")
            error.next_step = "Use the same name and --state as when you attached the device."
            raise error
        # Kill before locking: the lock holder may be waiting for the store.
        if is_forced and (record := self._read()):
            if disk := self._find_disk(record):
                self._check_detachable(record, disk)
            self._stop(record, "export", signal.SIGKILL)
            self._stop(record, "door", signal.SIGKILL)
        with self.locked():
            record = self._read()
            disk, failure = self._find_disk(record) if record else None, ""
            if record is not None and disk is not None:
                self._check_detachable(record, disk)
                failure = "" if is_forced else self._flush(record, disk)
                self._release(record, disk)
            if record is not None and not is_forced:
                self._disconnect(record)
            self._clear(record)
        if failure:
            lost = BlockStoreError(f"{self.name} was detached, but its last writes may be lost: {failure}")
            lost.next_step = "Check the file system on the device before you use it again."
            raise lost
        return disk

    # --- Setup

    def _start_gateway(self, record: AttachmentRecord) -> None:
        """Start the NBD gateway on a Unix socket and wait until it is ready."""
        command = [
            sys.executable,
            "-m",
            "blockstore_cli.main",
            "nbd",
            "serve",
            "--socket",
            SOCKET,
            "--watched",
        ]
        ready_file = self.directory / "door.json"
        ready_file.unlink(missing_ok=True)
        # The previous gateway's child may still be running.
        (self.directory / SOCKET).unlink(missing_ok=True)
        self._start(record, "door", [*command, "--state", "state", "--json", *record.options], ready_file)
        self._wait_until("door", lambda: bool(_read_text(ready_file)))

    def _start_export(self, record: AttachmentRecord, is_read_only: bool) -> None:
        """Start qemu-storage-daemon to expose the NBD export as a FUSE file, and wait for it."""
        self._file.touch(0o600)
        source = {
            "driver": "nbd", "node-name": "door", "server": {"type": "unix", "path": SOCKET},
            "export": self.name, "reconnect-delay": RECONNECT_SECONDS, "read-only": is_read_only,
            "discard": "unmap",
        }  # fmt: skip
        export = {
            "type": "fuse", "id": "disk", "node-name": "door", "mountpoint": str(self._file),
            "writable": not is_read_only, "allow-other": "off",
        }  # fmt: skip
        command = ["qemu-storage-daemon", "--blockdev", json.dumps(source), "--export", json.dumps(export)]
        self._start(record, "export", [*command, "--pidfile", "export.pid"], self.log)
        self._wait_until("export", (self.directory / "export.pid").exists)  # qemu writes this file last.

    def _start(self, record: AttachmentRecord, role: str, command: list[str], output: Path) -> None:
        """Spawn a helper process in its own session and save its PID in the attachment record."""
        with output.open("ab") as out, self.log.open("ab") as log:
            child = self._children[role] = subprocess.Popen(
                command, cwd=self.directory, stdin=subprocess.DEVNULL, stdout=out, stderr=log,
                start_new_session=True,
            )  # fmt: skip
        record.processes[role] = child.pid, _read_start_time(child.pid)
        self._write(record)

    def _wait_until(self, role: str, is_ready: Callable[[], bool]) -> None:
        """Wait for a helper process to be ready, or raise Unavailable if it exits or times out."""
        child = self._children[role]
        if not _poll_until(lambda: is_ready() or child.poll() is not None, START_SECONDS) or not is_ready():
            process = "NBD gateway" if role == "door" else "FUSE export"
            raise Unavailable(f"The {process} for {self.name} did not start. {self._read_log_tail()}")

    def _run(self, *command: str) -> str:
        """Run a command and return its output.

        The output goes to a file because nbd-client may leave behind a process that would keep a pipe open.
        """
        output = self.directory / "output"
        try:
            with output.open("wb") as out, self.log.open("ab") as log:
                code = subprocess.call(
                    command, cwd=self.directory, stdin=subprocess.DEVNULL, stdout=out, stderr=log
                )
        except FileNotFoundError:
            raise InvalidRequest(f"{command[0]} is not installed on this machine.") from None
        if code:
            raise Unavailable(f"`{' '.join(command)}` failed. {self._read_log_tail()}")
        return _read_text(output)

    def _read_log_tail(self) -> str:
        """Return the last three lines of the log, joined into one."""
        return " ".join(_read_text(self.log).splitlines()[-3:])

    # --- Teardown

    def _check_detachable(self, record: AttachmentRecord, disk: str) -> None:
        """Raise Unavailable if the disk is in use, and say so if unmounting needs the gateway restarted."""
        try:
            _check_unused(disk)
        except Unavailable as busy:
            if record.way == "fuse" and _is_running(record, "export") and not _is_running(record, "door"):
                restart = ["blockstore", "block", "attach", self.name, "--state", str(self.directory.parent)]
                busy.next_step = (
                    "The disk's gateway has exited, so its I/O is blocked. Restart the gateway with "
                    f"`{shlex.join(restart + record.options)}`, then unmount the disk and detach it again."
                )
            raise

    def _flush(self, record: AttachmentRecord, disk: str) -> str:
        """Flush the disk and return an error description, or "" on success.

        Block while the store is unreachable.
        """
        if not _is_running(record, "door"):
            try:
                self._start_gateway(record)
            except Unavailable as error:
                error.next_step = "If the store is permanently unavailable, pass --force."
                raise
        try:
            with open(disk, "rb", buffering=0) as opened:
                os.fsync(opened)
        except OSError as error:
            return f"{error.strerror}. {self._read_log_tail()}".rstrip()
        return ""

    def _release(self, record: AttachmentRecord, disk: str) -> None:
        """Disconnect the NBD or loop device and wait until it is gone."""
        self._run("nbd-client" if record.way == "kernel" else "losetup", "-d", disk)
        if not _poll_until(lambda: self._find_disk(record) is None, CLOSE_SECONDS):
            raise Unavailable(f"Another process has {disk} open.").with_remedy(
                f"Stop that process and detach {self.name} again."
            )

    def _disconnect(self, record: AttachmentRecord) -> None:
        """Disconnect cleanly, stop the gateway, and make sure that its claim on the device is released.

        The gateway alone would keep the claim if its client had died, or if it stopped before it read the
        client's disconnect request.
        """
        self._stop(record, "export", signal.SIGTERM)
        self._stop(record, "door", signal.SIGTERM)
        release_attachment_claim(self.name, self.directory / "state", record.options)

    def _clear(self, record: AttachmentRecord | None) -> None:
        """Stop the helper processes, unmount any FUSE export and delete the state directory."""
        if record is not None:
            self._stop(record, "export", signal.SIGKILL)  # It buffers no data and could block on the store.
            self._stop(record, "door", signal.SIGTERM)
            if record.way == "fuse":
                with suppress(BlockStoreError):  # The export may never have been mounted.
                    self._run("umount", "--lazy", "--no-canonicalize", str(self._file))
        with suppress(FileNotFoundError):
            shutil.rmtree(self.directory)

    def _stop(self, record: AttachmentRecord, role: str, first_signal: signal.Signals) -> None:
        """Signal a helper's process group to stop, and kill it if it does not exit in time."""
        if _is_running(record, role):
            pid = record.processes[role][0]
            for signal_number in (first_signal, signal.SIGKILL):
                with suppress(ProcessLookupError):
                    # The process is a session leader, and a gateway has a child.
                    os.killpg(pid, signal_number)
                if _poll_until(lambda: not _is_running(record, role), STOP_SECONDS):
                    break
        if role in self._children:
            self._children.pop(role).poll()

    # --- State

    def _find_disk(self, record: AttachmentRecord) -> str | None:
        """Return the `/dev` path of the attached disk, or None if it is not attached."""
        if record.mark and _read_disk_identity(record.way, record.disk) == record.mark:
            return f"/dev/{record.disk}"
        # `attach` may have been killed before it recorded the disk.
        for backing in DISKS.glob("loop*/loop/backing_file"):
            if _read_text(backing) == str(self._file):
                return f"/dev/{backing.parent.parent.name}"
        return None

    def _read(self) -> AttachmentRecord | None:
        """Return the record, or None if it is missing, invalid or from an earlier boot."""
        try:
            record = AttachmentRecord(**json.loads(_read_text(self._record)))
        # The file is replaced atomically, so only a power failure can truncate it.
        except ValueError, TypeError:
            return None
        return record if record.boot == _read_text(BOOT_ID) else None

    def _write(self, record: AttachmentRecord) -> None:
        """Atomically replace the attachment's record file."""
        temporary = self._record.with_suffix(".new")
        temporary.write_text(json.dumps(asdict(record)))
        temporary.replace(self._record)


def _check_unused(disk: str) -> None:
    """Raise Unavailable if the disk is in use.

    An exclusive open detects mounts in all namespaces, as well as partitions, swap and LVM.
    """
    try:
        os.close(os.open(disk, os.O_RDONLY | os.O_EXCL))
    except OSError as error:
        if error.errno == errno.EBUSY:
            busy = Unavailable(f"{disk} is mounted or otherwise in use. Nothing was changed.")
            busy.next_step = f"Unmount the disk first. `lsblk {disk}` shows what is using it."
            raise busy from None


def _find_free_nbd() -> str:
    """Return the name of the lowest-numbered unused NBD device, or "" if there is none."""
    free = [disk.name for disk in DISKS.glob("nbd*") if not (disk / "pid").exists()]
    return min(free, key=lambda name: (len(name), name), default="")


def _read_disk_identity(method: AttachMethod, disk: str) -> str:
    """Return a value that identifies the current use of the disk, or "" if the disk is free."""
    if method == "kernel":
        return _read_text(DISKS / disk / "pid")
    return _read_text(DISKS / disk / "diskseq") if (DISKS / disk / "loop").exists() else ""


def _is_running(record: AttachmentRecord, role: str) -> bool:
    """Return True if the helper's recorded PID still belongs to the process that was started."""
    pid, started = record.processes.get(role, (0, ""))
    return bool(started) and _read_start_time(pid) == started


def _read_start_time(pid: int) -> str:
    """Return the process's start time in clock ticks since boot, or "" if it has exited."""
    fields = _read_text(Path(f"/proc/{pid}/stat")).rpartition(")")[2].split()
    return fields[19] if fields and fields[0] != "Z" else ""


def _poll_until(condition: Callable[[], bool], limit_s: float) -> bool:
    """Poll until the condition holds and return True, or return False after `limit_s` seconds."""
    deadline = time.monotonic() + limit_s
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(POLL_SECONDS)
    return True


def _read_text(path: Path) -> str:
    """Return the file's stripped text, or "" if it cannot be read."""
    try:
        return path.read_text(errors="replace").strip()
    except OSError:
        return ""
