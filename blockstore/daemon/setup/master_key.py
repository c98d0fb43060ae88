"""Master keys and their sources. A master key is 32 random bytes, written as 64 hexadecimal digits."""

from __future__ import annotations

import os
import re
import secrets
import shlex
from collections.abc import Mapping
from pathlib import Path
from typing import Final
lazy import subprocess

from blockstore.config import DISK_KEY_COMMAND_VARIABLE, DISK_KEY_FILE_VARIABLE
from blockstore.errors import AlreadyExists, InvalidRequest, KeyRefused, PermissionDenied, of_path
from blockstore.portability import sync_file
from blockstore.runtime.data_key import KEY_BYTES
from blockstore.runtime.disk.secret_file import read_secret_file
from blockstore.runtime.file_creation import create_file
from blockstore.text_file import decode_text_file

COMMAND_SECONDS: Final = 60
_is_key = re.compile(r"\s*[0-9a-fA-F]{64}\s*").fullmatch


class MasterKeySource:
    """A file or a command that supplies a master key. The key is read once, and is never pickled."""

    def __init__(self, path: str = "", command: str = "") -> None:
        if _is_key(path or command):  # Other messages would quote it.
            raise InvalidRequest("A disk key was given in place of the path of its file, or of a command.")
        self.path, self.command = path and os.path.abspath(os.path.expanduser(path)), command
        self._key = b""

    def __reduce__(self) -> tuple[object, tuple[str, ...]]:
        """Leave a command to the receiver's environment, because its arguments may be secret."""
        return (MasterKeySource, (self.path,)) if self.path else (find_key_source, ())

    def __str__(self) -> str:
        """Describe the source without the command."""
        return f"the key in {self.path}" if self.path else f"the key from {DISK_KEY_COMMAND_VARIABLE}"

    def read(self) -> bytes:
        """Return the key, or raise `KeyRefused`."""
        if not self._key:
            content = _read_file(self.path) if self.path else _run_command(self.command)
            self._key = parse_master_key(content, str(self))
        return self._key


def find_key_source(environment: Mapping[str, str] = os.environ) -> MasterKeySource | None:
    """Return the source that the environment names, if any."""
    path, command = (
        environment.get(name, "") for name in (DISK_KEY_FILE_VARIABLE, DISK_KEY_COMMAND_VARIABLE)
    )
    if path and command:
        raise KeyRefused(
            f"Both {DISK_KEY_FILE_VARIABLE} and {DISK_KEY_COMMAND_VARIABLE} are set."
        ).with_remedy("Unset one of them.")
    return MasterKeySource(path, command) if path or command else None


def parse_master_key(content: bytes, description: str) -> bytes:
    """Return the key in a file's content, or raise `KeyRefused`, whose message never quotes it."""
    try:
        key = bytes.fromhex(decode_text_file(content))
    except ValueError:
        key = b""
    if len(key) != KEY_BYTES:
        error = KeyRefused(f"Cannot use {description}: a disk key is {2 * KEY_BYTES} hexadecimal digits.")
        error.next_step = "Use a key from `blockstore disk-key create`."
        raise error
    return key


def create_key_file(path: Path) -> None:
    """Write a new master key durably to a private file, or raise `AlreadyExists`."""
    try:
        with open(create_file(path, os.O_WRONLY), "w") as file:
            try:
                print(secrets.token_hex(KEY_BYTES), file=file, flush=True)
                sync_file(file.fileno())
            except BaseException:
                path.unlink()
                raise
        directory = os.open(path.parent, os.O_RDONLY)
        try:
            sync_file(directory)
        finally:
            os.close(directory)
    except FileExistsError:
        exists = AlreadyExists(f"file {path}")
        exists.next_step = "Choose another name. That file may be the only key of a store."
        raise exists from None
    except OSError as error:
        raise of_path(error, str(path)) from error


def _read_file(path: str) -> bytes:
    try:  # systemd and Kubernetes grant a service access to its secrets through the group's bits.
        return read_secret_file(path, "disk key file", allows_group=True)
    except (InvalidRequest, PermissionDenied) as error:
        raise KeyRefused(str(error)) from None


def _run_command(command: str) -> bytes:
    """Run the command without a shell. It reports its own errors on standard error."""
    try:
        return subprocess.run(
            shlex.split(command) or [command], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
            timeout=COMMAND_SECONDS, check=True,
        ).stdout  # fmt: skip
    except subprocess.CalledProcessError as error:
        reason = f"exited with {error.returncode}"
    except subprocess.TimeoutExpired:
        reason = f"did not finish within {COMMAND_SECONDS} s"
    except (OSError, ValueError) as error:
        reason = f"could not be started: {error}"
    raise KeyRefused(f"The command in {DISK_KEY_COMMAND_VARIABLE} {reason}.")
