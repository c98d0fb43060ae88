"""The writer tokens that an NBD gateway persists for the devices that it has written to.

After a restart, they let the gateway resume only those devices that no other writer has taken over.

Each device has a file `NAME.writer` with one line: `1 STORE VOLUME TOKEN TOKEN CRC`. The first token is the
gateway's newest, and the second is the device's previous one. The file is durable before the device's token
changes, so after a crash the device has one of the two. STORE and VOLUME distinguish the device from a later
one with the same name. docs/design/nbd.md lists the device's other files. All calls block.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Final
from urllib.parse import quote

from blockstore.codec.checksum import crc32c
from blockstore.errors import Corrupt, InvalidRequest, StoreLocked, UnknownFormat, of_path
from blockstore.gateway.nbd.claims import SavedState
from blockstore.models.block import check_device_name
from blockstore.runtime.disk.directory_lock import DirectoryLock
from blockstore.runtime.disk.secret_file import write_secret_file
from blockstore.runtime.file_creation import create_directories

VERSION: Final = 1

_PENDING: Final = ("writer", "unwatched", "fence")


def state_directory(address: str) -> Path:
    """Return the default state directory for the gateway at this socket path or address."""
    state_home = os.environ.get("XDG_STATE_HOME") or Path.home() / ".local" / "state"
    return (
        Path(state_home)
        / "blockstore"
        / "nbd"
        / f"{quote(address, safe='')[-180:]}-{crc32c(os.fsencode(address)):08x}"
    )


class WriterTokenStore:
    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def lock(self) -> DirectoryLock:
        """Lock the state directory.

        Two gateways that shared it would accept each other's tokens as their own, and both would write.
        """
        try:
            create_directories(self.directory, 0o700)
            return DirectoryLock.take(self.directory)
        except StoreLocked as error:
            raise InvalidRequest(f"{error} Give each NBD gateway its own `--state` directory.") from None
        except OSError as error:
            raise of_path(error, str(self.directory)) from None

    def read(self, name: str, identity: str) -> SavedState:
        """Return what this gateway has recorded about a device."""
        stored_identity, tokens = self._read(name, "writer")
        is_unwatched = not tokens
        if is_unwatched:
            stored_identity, tokens = self._read(name, "unwatched")
        forgotten = self._read(name, "forgotten")[1]
        if stored_identity == identity:
            return SavedState(tokens, is_unwatched, forgotten)
        is_same_store = stored_identity.split(" ")[0] == identity.split(" ", maxsplit=1)[0]
        is_claimed = is_same_store and self.path(name, "claimed").exists()
        return SavedState(forgotten=forgotten, claims_deleted_device=is_claimed)

    def write(self, name: str, identity: str, newest: bytes, previous: bytes) -> None:
        """Persist the device's newest and previous writer tokens with a checksum."""
        self._write(name, "writer", identity, newest, previous)
        if not self.path(name, "claimed").exists():
            self._write(name, "claimed", identity)
        self._remove(name, "unwatched")

    def release(self, name: str, identity: str, token: bytes) -> None:
        """Delete a device's tokens if `token` is still the newest one."""
        if self._read(name, "writer")[1][:1] == (token,):
            self._write(name, "released", identity)
            self._remove(name, "writer", "claimed")

    def note_fence(self, name: str, identity: str, fence: bytes) -> None:
        """Record the fence for which the gateway refuses a device, so that `forget` can name it."""
        if self._read(name, "fence") != (identity, (fence,)):
            self._write(name, "fence", identity, fence)

    def note_void_claim(self, name: str) -> None:
        """Record that a takeover without force has ended the gateway's claim."""
        self._remove(name, "claimed")

    def note_admission(self, name: str, is_resuming: bool) -> None:
        """Delete the records that no longer apply once the gateway serves a device."""
        self._remove(name, "fence", *(() if is_resuming else ("unwatched",)))

    def is_known(self, name: str) -> bool:
        """Return True if the gateway has ever written to or refused a device with this name."""
        return self.is_pending(name) or self.path(name, "released").exists()

    def is_pending(self, name: str) -> bool:
        """Return True if there is something to forget about a device."""
        try:
            return any(self.path(name, kind).exists() for kind in _PENDING)
        except OSError as error:
            raise of_path(error, str(self.directory)) from None

    def forget(self, name: str) -> bool:
        """Give up a device's claim and fence, and return True if there was either.

        The caller must have ruled out that a client is connected or retrying.
        """
        if not self.is_pending(name):
            return False
        given_up: list[bytes] = []
        for kind in _PENDING:
            with suppress(Corrupt, UnknownFormat):  # Forgetting is the remedy for an unreadable file.
                given_up += self._read(name, kind)[1][:1]
        self._write(name, "forgotten", "- -", *given_up)
        self._remove(name, *_PENDING, "claimed")
        return True

    def forget_unwatched(self, name: str) -> None:
        """Forget a device although a client may be retrying. The gateway decides whether that suffices."""
        try:
            self._read(name, "writer")
            self.path(name, "writer").replace(self.path(name, "unwatched"))
        except Corrupt, UnknownFormat:
            self._remove(name, "writer")
        except FileNotFoundError:
            pass
        except OSError as error:
            raise of_path(error, str(self.directory)) from None

    def finish_forget(self, name: str) -> None:
        """Record that the claim or fence that `forget` gave up is gone from the device."""
        self._remove(name, "forgotten")

    def path(self, name: str, kind: str) -> Path:
        """Validate the device name and return the path of one of its files."""
        check_device_name(name)
        return self.directory / f"{name}.{kind}"

    def _read(self, name: str, kind: str) -> tuple[str, tuple[bytes, ...]]:
        path = self.path(name, kind)
        try:
            content = path.read_bytes()
        except FileNotFoundError:
            return "", ()
        except OSError as error:
            raise of_path(error, str(path)) from None
        return decode_tokens(content, str(path))

    def _write(self, name: str, kind: str, identity: str, *tokens: bytes) -> None:
        path = self.path(name, kind)
        line = " ".join((str(VERSION), identity, *(token.hex() for token in tokens))).encode()
        write_secret_file(str(path), b"%s %08x\n" % (line, crc32c(line)), "NBD gateway state")
        try:
            if os.geteuid() == 0:  # The gateway's user must be able to read what `sudo nbd forget` writes.
                os.chown(path, self.directory.stat().st_uid, -1, follow_symlinks=False)
        except OSError as error:
            raise of_path(error, str(path)) from None

    def _remove(self, name: str, *kinds: str) -> None:
        try:
            for kind in kinds:
                self.path(name, kind).unlink(missing_ok=True)
        except OSError as error:
            raise of_path(error, str(self.directory)) from None


def decode_tokens(content: bytes, where: str) -> tuple[str, tuple[bytes, ...]]:
    """Parse a token file and return the device's identity and the tokens."""
    line, _, crc = content.rstrip(b"\n").rpartition(b" ")
    try:
        if int(crc, 16) != crc32c(line):
            raise ValueError("checksum mismatch")
        version, *rest = line.decode().split(" ")
        if int(version) != VERSION:
            raise UnknownFormat(where, int(version), VERSION)
        store, volume, *tokens = rest
        return f"{store} {volume}", tuple(map(bytes.fromhex, tokens))
    except ValueError as error:
        raise Corrupt(where, f"{error}; remove it with `blockstore nbd forget`") from None
