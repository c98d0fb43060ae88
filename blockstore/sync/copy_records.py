"""The user's cache of the versions that are known to have equal bytes.

It holds what cannot be stored with a target: the source of a downloaded file, and the result of a comparison,
after which the target must stay unchanged. An entry applies to one version of its file, so nothing can make
it wrong, and concurrent copies need no lock. A cache that cannot be read or written costs comparisons, and
never fails a copy. See `docs/formats/copies.md`.
"""

from __future__ import annotations

import hashlib
import os
import secrets
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Self

from blockstore.codec.files.copy_record import CopyRecord, EqualVersions, decode_record, encode_record
from blockstore.models.copy_origin import local_version
from blockstore.runtime.file_creation import create_directories
from blockstore.sync.change_clock import ChangeClock
from blockstore.sync.file_comparison import SyncAttributes

EQUALS_MAX = 4
"""The number of other versions that are remembered for one file, which may be copied to several targets."""

RETENTION_SECONDS = 30 * 86_400
"""The age at which the record of a directory that no longer exists is deleted."""

Entries = dict[bytes, EqualVersions]


class CopyRecords:
    """One copy's view of the cache. Leaving the context saves the changes.

    Paths are local, or with `is_local=False` of the form `BUCKET:/NAME`.
    """

    def __init__(self, *, is_local: bool = True) -> None:
        self.clock = ChangeClock()
        self._is_local = is_local
        self._root = _find_root()
        self._loaded: dict[str, Entries] = {}
        self._changed: dict[str, Entries] = {}
        self._last_written: os.stat_result | None = None
        self._has_saved = False

    def find(self, path: str, version: bytes) -> tuple[bytes, ...] | None:
        """Return the versions that are equal to this one, or None if nothing is recorded about `path`."""
        directory, name = _split(path)
        entry = self._changed.get(directory, {}).get(name)
        if entry is None:
            if directory not in self._loaded:
                self._loaded[directory] = self._read(self._key_of(directory))
            entry = self._loaded[directory].get(name)
        return None if entry is None else entry.equals if entry.version == version else ()

    def describe(self, path: str, file: SyncAttributes, *, is_target: bool) -> SyncAttributes:
        """Return the attributes with their recorded `equals`.

        Without a usable cache, the lack of an entry does not show that an older release wrote a target.
        """
        equals = self.find(path, file.version)
        if equals is None and is_target and not self._is_writable:
            equals = ()
        return file if equals is None else replace(file, equals=equals)

    def annotate(
        self, folder: str, files: Mapping[str, SyncAttributes], is_target: bool
    ) -> dict[str, SyncAttributes]:
        """Apply `describe` to a listing. A path consists of `folder` and the name."""
        return {name: self.describe(folder + name, file, is_target=is_target) for name, file in files.items()}

    def add_equal(self, path: str, version: bytes, other: bytes) -> None:
        """Record that a comparison has found the same bytes in a version of `path` and in `other`."""
        earlier = (equal for equal in self.find(path, version) or () if equal != other)
        self._set(path, EqualVersions(version, (other, *earlier)[:EQUALS_MAX]))

    def add_written(self, path: str, status: os.stat_result, *sources: bytes) -> None:
        """Record the status that the copy has given a local file, and the versions whose bytes it has."""
        self._last_written = status
        self._set(path, EqualVersions(local_version(status), sources))

    def save(self, directory: str) -> None:
        """Save the changes for the files of one directory, and free their memory."""
        directory = _split(os.path.join(directory, "name"))[0] if self._is_local else directory
        self._loaded.pop(directory, None)
        if not (changes := self._changed.pop(directory, None)) or not self._is_writable:
            return
        assert self._root is not None
        key = self._key_of(directory)
        entries = self._read(key) | changes
        with suppress(OSError):
            if self._is_local and len(entries) > len(changes):
                names = {*os.listdir(key), *changes}
                entries = {name: entry for name, entry in entries.items() if name in names}
            _write(_path_of(self._root, key), encode_record(CopyRecord(key, entries)))
            self._has_saved = True

    def close(self) -> None:
        """Save all changes, and wait until any later change of a written file will alter its ctime."""
        for directory in list(self._changed):
            self.save(directory)
        if self._has_saved and self._root is not None:
            _prune(self._root / secrets.token_hex(1))
        if self._last_written is not None:
            self.clock.wait(self._last_written)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    @cached_property
    def _is_writable(self) -> bool:
        if self._root is not None:
            with suppress(OSError):
                create_directories(self._root.parent)
                self._root.mkdir(0o700, exist_ok=True)
                return os.access(self._root, os.W_OK, effective_ids=True)
        return False

    def _set(self, path: str, entry: EqualVersions) -> None:
        directory, name = _split(path)
        self._changed.setdefault(directory, {})[name] = entry

    def _key_of(self, directory: str) -> bytes:
        return os.fsencode(os.path.realpath(directory) if self._is_local else directory)

    def _read(self, key: bytes) -> Entries:
        record = None if self._root is None else _read(_path_of(self._root, key))
        return {} if record is None else record.entries


def _find_root() -> Path | None:
    """Return the cache's directory, unless it is unusable. It names the user, as `sudo` may keep `HOME`."""
    home = os.environ.get("XDG_CACHE_HOME", "")
    if not os.path.isabs(home) and not os.path.isabs(home := os.path.expanduser("~/.cache")):
        return None
    root = Path(home, "blockstore", f"copies-{os.geteuid()}")
    with suppress(OSError):
        status = root.stat()
        if status.st_uid != os.geteuid() or status.st_mode & 0o022:
            return None
    return root


def _split(path: str) -> tuple[str, bytes]:
    directory, name = os.path.split(path)
    return directory, os.fsencode(name)


def _path_of(root: Path, key: bytes) -> Path:
    digest = hashlib.blake2s(key, digest_size=16).hexdigest()
    return root / digest[:2] / digest[2:]


def _read(path: Path) -> CopyRecord | None:
    with suppress(OSError):
        return decode_record(path.read_bytes())
    return None


def _write(path: Path, data: bytes) -> None:
    """Replace a record atomically. `_prune` deletes the temporary file that a failure leaves."""
    path.parent.mkdir(0o700, exist_ok=True)
    temp_path = path.with_name(f".{secrets.token_hex(8)}")
    with open(temp_path, "xb") as file:
        file.write(data)
    os.rename(temp_path, path)


def _prune(folder: Path) -> None:
    """Delete the old records in one of the cache's folders whose directories no longer exist."""
    with suppress(OSError):
        for path in folder.iterdir():
            if time.time() - path.stat().st_mtime > RETENTION_SECONDS:
                record = _read(path)
                if record is None or not os.path.isdir(record.directory):
                    path.unlink()
