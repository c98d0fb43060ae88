"""The key of an encrypted simulated disk, and the check that no keystream is used twice (invariant 27)."""

from __future__ import annotations

from collections.abc import Callable
from random import Random

from blockstore.codec.files.fragment_file import DATA_START
from blockstore.runtime.data_key import SALT_BYTES, DataKey
from blockstore.runtime.interfaces import FileWrite

SALT_AT = 108


def create_key(seed: object) -> DataKey:
    """Return a key whose salts and nonces replay. All disks share its secret, so that files can move."""
    return DataKey(bytes(32), random_bytes=Random(f"salts {seed}").randbytes)


class KeystreamCheck:
    """Remembers what was written under each salt of one disk, even if it was never stored."""

    def __init__(self) -> None:
        self._written: dict[bytes, bytearray] = {}
        self._salts: dict[str, bytes] = {}
        self.may_return = False
        """Whether a deleted fragment can come back with a backup, so that it must be remembered."""

    def on_write(self, name: str, write: FileWrite, read: Callable[[int, int], bytes]) -> None:
        """Check a write that is about to be submitted. `read` returns bytes of the file."""
        if not name.startswith("fragments/"):
            return
        data = bytes(write.buffers[0])  # Prepared zeros follow in a buffer of their own.
        if write.offset == 0:
            previous, self._salts[name] = self._salts.get(name), data[SALT_AT : SALT_AT + SALT_BYTES]
            if previous is not None and not any(self._salts[name]) and not self.may_return:
                self._written.pop(previous, None)
        elif write.offset >= DATA_START:
            salt = self._salts.get(name) or read(SALT_AT, SALT_BYTES)
            assert any(salt), f"{name} of an encrypted disk has no salt"
            written, start = self._written.setdefault(salt, bytearray()), write.offset - DATA_START
            earlier = written[start : start + len(data)]
            assert data.startswith(earlier), f"offset {start} of {name} gets different bytes under one salt"
            if start <= len(written):  # Otherwise the fragment comes from another disk.
                written += data[len(earlier) :]

    def forget_files(self) -> None:
        """Take salts from the files again, after a crash or a restore."""
        self._salts.clear()
