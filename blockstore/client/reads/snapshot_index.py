"""The client-side index of a snapshot: its versions and the locations of their bytes.

A snapshot is immutable, so its index can be cached for the snapshot's lifetime and read without the owner.
Only locations change, through packing or repair. A read at an old location fails, the client fetches the new
location from the owner once, and the index records it. If that happens often, or a block is damaged, the
index is fetched again (`index_fetch.py`).

The index is one sorted run in the owner's format, held in memory or in a file. A lookup decodes one block (20
us). Memory use is the run (unless it is in a file), `BLOCKS_BYTES_MAX`, and up to `MOVED_KEYS_MAX` updated
locations. The only I/O is on the file. The index is thread-safe.

The file is either named, in a cache directory, or temporary. A temporary file has no name, so it disappears
with the last process that uses it, even after a kill. Spawned processes receive its descriptor.
"""

from __future__ import annotations

import errno
import hashlib
import mmap
import os
import re
import secrets
import stat
import tempfile
import weakref
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import accumulate
from pathlib import Path
from typing import Any, BinaryIO, Self

from blockstore.codec.files.run_file import RunEntry, RunInfo, StoredVersion, decode_entries, encode_version
from blockstore.codec.files.run_positions import (
    KEY_ENDING_IN_SLASH,
    count_entries,
    entry_at,
    peek_entry_count,
)
from blockstore.codec.files.snapshot_index_file import (
    FOOTER_BYTES,
    MAGIC,
    SnapshotIndexTail,
    decode_snapshot_index,
    encode_tail,
    list_checksums,
)
from blockstore.codec.messages import Entry, KeyPage, ListKeys, Placement
from blockstore.errors import BlockStoreError, Corrupt, InvalidRequest
from blockstore.ids import ChunkId, GiB, MiB, VolumeId
from blockstore.runtime.file_creation import create_directories, create_file
from blockstore.runtime.machine.process_id import process_id
from blockstore.runtime.machine.reentrancy import new_client_lock
from blockstore.volume.lsm.block_cache import BlockCache, HeldBlocks
from blockstore.volume.lsm.run_builder import RunBuilder
from blockstore.volume.lsm.sorted_run import BlocksMissing, SortedRun
from blockstore.volume.lsm.versioned_map import VersionedMap

INDEX_BYTES_MAX = 256 * MiB
"""The size limit of an in-memory index, enough for two million objects."""

SPILL_BYTES = 4 * MiB
"""The size above which an index that may spill moves from memory to a temporary file."""

DIRECTORY_BYTES_MAX = 4 * GiB
"""The size limit of a cache directory. The least recently used indexes are evicted."""

BLOCKS_BYTES_MAX = 8 * MiB
MOVED_KEYS_MAX = 50_000
STALE_SHARE = 0.01
"""The share of recent reads, and of all keys, that must have needed the owner before a refetch.

The second condition keeps the refetches from costing the owner much more than the lookups that they save.
"""
STALE_READS_MIN = 16
SUFFIX = ".map"
PART_PREFIX = "blockstore-index-"
PART_SUFFIX = ".part"
ABANDONED_SECONDS = 3_600.0


class IndexPositions:
    """The entries of a run that is completely mapped or in memory, numbered from 0.

    A table holds the position of each block's first key, which takes 8 bytes per block of about 25 keys. A
    lookup verifies one block of the image and decodes one entry. Nothing is cached, so no lock is needed.
    """

    def __init__(self, run: SortedRun, image: memoryview) -> None:
        """Count the entries of each block. Raise `Corrupt` if they do not add up to the run's total."""
        self._run, self._image = run, image
        self._firsts = array("Q", accumulate(map(self._count, range(run.n_blocks)), initial=0))
        if self._firsts[-1] != run.info.n_keys:
            raise Corrupt("The cached snapshot index", "its blocks do not hold the recorded number of keys")

    def key_at(self, position: int) -> bytes:
        """Return the key at `position`, which must be in range."""
        block = bisect_right(self._firsts, position) - 1
        return entry_at(self._body(block), position - self._firsts[block])[0]

    def count_below(self, key: bytes) -> int:
        """Return the number of keys that sort before `key`."""
        return bisect_left(range(self._firsts[-1]), key, key=self.key_at)

    def entries(self, positions: range) -> Iterator[RunEntry]:
        """Yield the entries at consecutive positions."""
        for block in self._blocks(positions):
            first = self._firsts[block]
            entries = decode_entries(self._body(block))
            yield from entries[max(0, positions.start - first) : positions.stop - first]

    def ending_in_slash(self, positions: range) -> Iterator[tuple[int, RunEntry]]:
        """Yield the position and entry of each key in `positions` that ends in a slash."""
        for block in self._blocks(positions):
            if KEY_ENDING_IN_SLASH.search(self._image, *self._run.span(block, block + 1)):
                for position, entry in enumerate(decode_entries(self._body(block)), self._firsts[block]):
                    if entry[0].endswith(b"/") and position in positions:
                        yield position, entry

    def _blocks(self, positions: range) -> range:
        """Return the blocks that hold these consecutive positions."""
        firsts = self._firsts
        return range(bisect_right(firsts, positions.start) - 1, bisect_left(firsts, positions.stop))

    def _count(self, block: int) -> int:
        count = peek_entry_count(self._image, self._run.span(block, block + 1)[0])
        return count_entries(self._body(block)) if count is None else count

    def _body(self, block: int) -> bytes:
        """Return the verified body of a block."""
        start, end = self._run.span(block, block + 1)
        (body,) = self._run.bodies(block, block + 1, self._image[start:end])
        return body


class SnapshotIndex:
    """The index of the keys in a snapshot that start with one prefix, or that lie in one range."""

    def __init__(self, image: mmap.mmap | bytes, path: Path | None = None, fd: int | None = None) -> None:
        """Decode the index file content `image`, which was loaded from `path` if that is given.

        `fd` is the descriptor of a file with this content. The index closes it.

        Raises `Corrupt` or `UnknownFormat` if the content is invalid.
        """
        self._path, self._fd = path, fd
        if fd is not None:
            weakref.finalize(self, os.close, fd).atexit = False
        self.image = memoryview(image)
        self.tail, index = decode_snapshot_index(self.image)
        self._cache = BlockCache(BLOCKS_BYTES_MAX)
        weak_self = weakref.proxy(self)  # A cycle would keep the file until the next full collection.
        self._cache.read_local = lambda run, block: weak_self._read_block(run, block)
        self._map = VersionedMap(0, self._cache)
        self._run = SortedRun(self.tail.volume, self.tail.run, index, self._cache)
        self._map.load((self._run,), self.tail.run.n_keys)
        self._moved: dict[bytes, StoredVersion] = {}  # Keys whose bytes have moved.
        self._placements = dict(self.tail.placements)
        self._vacated: set[ChunkId] = set()  # Chunks that values have moved out of.
        self._lock = new_client_lock()
        self._positions: IndexPositions | None = None
        self._replacement: SnapshotIndex | None = None
        self._refetcher = 0  # The process that refetches the index. A forked child has its own turn.
        self._n_reads = self._n_stale = 0  # Estimates, which need no lock.

    def __reduce__(self) -> tuple[Callable[..., SnapshotIndex], tuple[object, ...]]:
        """Pickle the index by its path, by its descriptor for a process being spawned, or by its content."""
        if self._replacement is not None:
            return self._replacement.__reduce__()
        if self._path is not None:
            return open_index, (self._path,)
        if self._fd is not None:
            from multiprocessing import context, reduction  # Slow to import, and rarely needed.

            if context.get_spawning_popen() is not None:
                return _open_inherited_index, (reduction.DupFd(self._fd),)
        return SnapshotIndex, (bytes(self.image),)

    def __deepcopy__(self, memo: dict[int, object]) -> Self:
        """Share the index with deep copies, because its content never changes."""
        return self

    @property
    def positions(self) -> IndexPositions:
        """The keys by position. The first use reads the header of every block."""
        if self._positions is None:
            self._positions = IndexPositions(self._run, self.image)
        return self._positions

    def __len__(self) -> int:
        """Return the number of keys."""
        return self.tail.run.n_keys

    def check(self) -> None:
        """Verify every block, or raise `Corrupt`. This takes about 0.1 s per million objects."""
        run = self._run
        for first in range(0, run.n_blocks, 512):
            last = min(run.n_blocks, first + 512)
            for _ in run.bodies(first, last, self._read_blocks(first, last)):
                pass

    def covers(self, prefix: bytes) -> bool:
        """Return True if the index includes every key that starts with `prefix`."""
        tail = self.tail
        if tail.end:
            return tail.prefix <= prefix < tail.end and not tail.end.startswith(prefix)
        return prefix.startswith(tail.prefix)

    @property
    def current(self) -> SnapshotIndex:
        """The latest index of the same keys, which readers use for lookups."""
        return self if self._replacement is None else self._replacement

    def count_reads(self, n_reads: int, n_stale: int) -> None:
        """Count reads, and those that needed the owner because the index is stale or damaged."""
        self._n_reads += n_reads
        self._n_stale += n_stale
        if self._n_stale <= STALE_SHARE * self._n_reads:
            self._n_reads = self._n_stale = 0

    def claim_refetch(self) -> bool:
        """Return True if the caller must fetch the index again, and then call `end_refetch`."""
        if self._n_stale < max(STALE_READS_MIN, STALE_SHARE * len(self)) or not self.tail.checksums:
            return False
        with self._lock:
            previous, self._refetcher = self._refetcher, process_id()
            return previous != self._refetcher

    def end_refetch(self, replacement: SnapshotIndex | None) -> None:
        """Use the new index, if there is one, and start counting again."""
        if replacement is not None:
            self._replacement = replacement
        self._n_reads = self._n_stale = self._refetcher = 0

    def new_builder(self) -> SnapshotIndexBuilder:
        """Return a builder for the same keys, in the same directory."""
        tail, directory = self.tail, self._path and self._path.parent
        identity = tail.cluster, tail.volume, tail.sequence, tail.prefix
        return SnapshotIndexBuilder(*identity, directory, tail.created, may_spill=True, end=tail.end)

    def load_newer_file(self) -> SnapshotIndex | None:
        """Return the cached index if another process has replaced its file."""
        tail, fd = self.tail, self.current._fd
        with suppress(OSError):
            if self._path and fd is not None and not os.path.samestat(self._path.stat(), os.fstat(fd)):
                identity = tail.cluster, tail.volume, tail.sequence, tail.prefix
                return load_cached_index(self._path.parent, *identity, tail.created, tail.end)
        return None

    def find_many(self, keys: Iterable[bytes]) -> list[StoredVersion | None]:
        """Return the versions of covered keys, with their last known locations."""
        with self._lock:
            moved = self._moved
            versions = self._with_blocks(lambda: self._map.find_many(keys))
            if moved:
                return [moved.get(key, version) for key, version in zip(keys, versions, strict=True)]
            return versions

    def page(self, op: ListKeys) -> KeyPage:
        """Return a page of a listing whose prefix the index covers."""
        with self._lock:
            entries, rest = self._with_blocks(
                lambda: self._map.page(op.prefix, op.after, op.delimiter, op.limit, 0, op.start, op.end)
            )
            return KeyPage(tuple(entries), bool(rest), op.at, rest)

    def placements_of(self, version: StoredVersion) -> dict[ChunkId, Placement] | None:
        """Return the placements of the version's chunks, or None if the owner must be queried."""
        vacated, placements = self._vacated, self._placements
        result: dict[ChunkId, Placement] = {}
        for extent in version.extents:
            placement = placements.get(extent.chunk)
            if placement is None or extent.chunk in vacated:
                return None
            result[extent.chunk] = placement
        return result

    def note_moved(
        self,
        key: bytes,
        previous: StoredVersion,
        current: StoredVersion,
        placements: dict[ChunkId, Placement],
    ) -> None:
        """Record a version's new location. Assume that other values have also left its old chunks."""
        with self._lock:
            if len(self._moved) >= MOVED_KEYS_MAX:
                self._moved.clear()  # Locations that are still needed will be fetched again.
            self._moved[key] = current
            self._vacated.update(
                {extent.chunk for extent in previous.extents} - {extent.chunk for extent in current.extents}
            )
            for extent in current.extents:
                self._vacated.discard(extent.chunk)
                self._placements[extent.chunk] = placements[extent.chunk]

    def _read_block(self, run: SortedRun, block: int) -> memoryview:
        """Return the bytes of one block of the index image."""
        return self._read_blocks(block, block + 1)

    def _read_blocks(self, first: int, last: int) -> memoryview:
        """Read blocks, or raise `Corrupt`. The mapping of a truncated file would cause SIGBUS."""
        start, end = self._run.span(first, last)
        try:
            data = self.image[start:end] if self._fd is None else os.pread(self._fd, end - start, start)
        except OSError as error:
            raise Corrupt("The cached snapshot index", str(error)) from error
        checksums = self.tail.checksums
        if checksums and list_checksums(data) != checksums[4 * first : 4 * last]:
            raise Corrupt("The cached snapshot index", "the file has changed")
        return memoryview(data)

    def _with_blocks[T](self, work: Callable[[], T]) -> T:
        """Run `work`, loading the blocks that it needs from the image until it succeeds."""
        held: HeldBlocks = {}
        while True:
            try:
                with self._cache.holding(held):
                    return work()
            except BlocksMissing as missing:
                for run, first, last in missing.ranges:
                    held.update(run.cache_blocks(first, last, self._read_blocks(first, last)))


class SnapshotIndexBuilder:
    """A builder that turns ordered listing pages into an index, in memory or in a file in `directory`."""

    def __init__(
        self,
        cluster: str,
        volume: VolumeId,
        sequence: int,
        prefix: bytes,
        directory: Path | None,
        created: float = 0.0,
        *,
        may_spill: bool = False,
        end: bytes = b"",
    ) -> None:
        """Start an index. With `may_spill` and no directory, a large one goes to a temporary file."""
        self._may_spill = may_spill
        self._identity = cluster, volume, sequence, prefix
        self._created, self._end = created, end
        self._next_key, self._checksums = prefix if end else b"", bytearray()
        self._process = process_id()
        self._builder = RunBuilder(volume, sequence, 1)  # Blocks are local, so no filter is needed.
        self._placements: dict[ChunkId, Placement] = {}
        self._directory = directory
        self._parts: list[bytes] = []
        self._size = 0
        self._file: BinaryIO | None = None
        if directory is not None:
            if directory.is_file():
                raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), str(directory))
            create_directories(directory, 0o700)
            self._part = directory / f"{PART_PREFIX}{secrets.token_hex(8)}{PART_SUFFIX}"
            mode = 0o600 if end else 0o666  # Unlike a bucket, a tree hides names from some local users.
            self._file = open(create_file(self._part, os.O_WRONLY, mode), "wb")  # noqa: SIM115 - `finish` does

    @property
    def n_keys(self) -> int:
        return self._builder.n_keys

    @property
    def size_bytes(self) -> int:
        return self._size

    def next_listing(self, limit: int) -> ListKeys:
        """Return the request for the page that `add` needs next."""
        _, _, sequence, prefix = self._identity
        return ListKeys(
            b"" if self._end else prefix, b"", b"", limit, sequence, self._next_key, True, self._end
        )

    def add(self, page: KeyPage) -> None:
        """Append a page of entries and their chunk placements to the index."""
        self._placements.update(page.placements)
        self._next_key = page.next
        blocks = self._builder.add([(entry.key, _encode_entry(entry), ()) for entry in page.entries])
        self._checksums += list_checksums(blocks)
        self._write(blocks)

    def finish(self) -> SnapshotIndex:
        """Complete the index and return it, moving it into the cache directory if there is one."""
        last, _ = self._builder.finish()
        self._write(last)
        cluster, volume, sequence, prefix = self._identity
        run = RunInfo((), {}, self._size, sequence, self._builder.n_keys, self._builder.size)
        checksums = bytes(self._checksums) + list_checksums(last)
        tail = SnapshotIndexTail(*self._identity, run, self._placements, self._end, self._created, checksums)
        self._write(encode_tail(tail))
        if self._file is None:
            return SnapshotIndex(b"".join(self._parts))
        if self._directory is None:
            with self._file:
                self._file.flush()
                return _open_temporary_index(os.dup(self._file.fileno()))
        self._file.close()
        path = self._directory / index_file_name(cluster, volume, sequence, prefix, self._created)
        self._part.replace(path)
        _evict_files(self._directory, path)
        return open_index(path)

    def abort(self) -> None:
        """Discard the partial index file."""
        if self._file is not None:
            with suppress(OSError):  # Closing flushes, which fails again on a full disk.
                self._file.close()
            if self._directory is not None and self._process == process_id():
                with suppress(OSError):
                    self._part.unlink()

    def _write(self, data: bytes) -> None:
        """Append bytes to the index file, or to the size-limited buffer if there is no file."""
        self._size += len(data)
        if self._file is None and self._may_spill and self._size > SPILL_BYTES:
            self._spill()
        if self._file is not None:
            self._file.write(data)
            self._file.flush()  # A forked child would write a buffer again.
            return
        if self._size > INDEX_BYTES_MAX:
            raise InvalidRequest(
                f"The index of this snapshot needs more than {INDEX_BYTES_MAX // MiB} MiB of memory. Specify "
                "a cache directory, or a prefix that matches fewer objects."
            )
        self._parts.append(data)

    def _spill(self) -> None:
        """Move the buffer to a temporary file. Without a writable temporary directory, keep the buffer."""
        self._may_spill = False
        try:
            self._file = tempfile.TemporaryFile()  # noqa: SIM115 - `finish` or `abort` closes it
        except OSError:
            return
        self._file.writelines(self._parts)
        self._parts.clear()


def expand_directory(directory: str | os.PathLike[str] | None) -> Path | None:
    """Return the directory as a `Path` with `~` expanded, or None if none is given."""
    return None if directory is None else Path(directory).expanduser()


def index_file_name(cluster: str, volume: VolumeId, sequence: int, prefix: bytes, created: float) -> str:
    """Return a file name that is unique to this snapshot and prefix.

    A store restored from a copy reuses sequence numbers for different snapshots, so the name also depends on
    the snapshot's creation time.
    """
    numbers = b"%d.%d.%s" % (volume, sequence, repr(created).encode())
    digest = hashlib.sha256(b"\0".join((cluster.encode(), numbers, prefix)))
    return digest.hexdigest()[:32] + SUFFIX


def load_cached_index(
    directory: Path,
    cluster: str,
    volume: VolumeId,
    sequence: int,
    prefix: bytes,
    created: float,
    end: bytes = b"",
) -> SnapshotIndex | None:
    """Return the index cached in `directory`, or None if it is missing or damaged.

    A tree's index, which has an `end`, is verified only as it is used, because a mount must not wait.
    """
    path = directory / index_file_name(cluster, volume, sequence, prefix, created)
    try:
        index = open_index(path)
        if not end:
            index.check()
        os.utime(path)  # Mark the file as recently used.
    except OSError, BlockStoreError:
        return None
    tail = index.tail
    if (tail.cluster, tail.volume, tail.sequence, tail.prefix) != (cluster, volume, sequence, prefix):
        return None
    return index if (tail.created, tail.end) == (created, end) else None


def open_index(path: Path) -> SnapshotIndex:
    """Memory-map an index file. Raise `OSError`, `Corrupt` or `UnknownFormat` if it is unusable."""
    with path.open("rb") as file:
        if not os.fstat(file.fileno()).st_size:
            return SnapshotIndex(b"")
        return SnapshotIndex(
            mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ), path, os.dup(file.fileno())
        )


def _open_temporary_index(fd: int) -> SnapshotIndex:
    """Memory-map a temporary index file, and take ownership of its descriptor."""
    try:
        image = mmap.mmap(fd, 0, access=mmap.ACCESS_READ)
    except BaseException:
        os.close(fd)
        raise
    return SnapshotIndex(image, fd=fd)


def _open_inherited_index(duplicate: Any) -> SnapshotIndex:
    """Open the temporary index file whose descriptor the parent process passed with `DupFd`."""
    fd = duplicate.detach()
    os.set_inheritable(fd, False)
    return _open_temporary_index(fd)


def _evict_files(directory: Path, newest: Path) -> None:
    """Evict the least recently used index files, and partial files that have been idle for an hour.

    Files in use stay readable because they are memory-mapped. Idle partial files come from killed processes.
    The directory may also hold the user's files, which are never deleted.
    """
    candidates: list[tuple[float, int, Path]] = []
    for path in directory.iterdir():
        with suppress(OSError):  # Another process may be evicting files too.
            stat_result = path.lstat()
            if not stat.S_ISREG(stat_result.st_mode):
                continue
            if path != newest and _is_index_file(path):
                candidates.append((stat_result.st_mtime, stat_result.st_size, path))
            elif (
                path.suffix == PART_SUFFIX
                and re.fullmatch(PART_PREFIX + "[0-9a-f]{16}", path.stem)
                and stat_result.st_mtime < newest.stat().st_mtime - ABANDONED_SECONDS
            ):
                path.unlink()
    bytes_left = DIRECTORY_BYTES_MAX - newest.stat().st_size
    for _, size, path in sorted(candidates, reverse=True):
        bytes_left -= size
        if bytes_left < 0:
            path.unlink(missing_ok=True)


def _is_index_file(path: Path) -> bool:
    """Return True if the file has both the name and the footer of an index. May raise `OSError`."""
    if path.suffix != SUFFIX or not re.fullmatch("[0-9a-f]{32}", path.stem):
        return False
    with path.open("rb") as file:
        file.seek(-FOOTER_BYTES, os.SEEK_END)
        return file.read(len(MAGIC)) == MAGIC


def _encode_entry(entry: Entry) -> bytes:
    return encode_version(StoredVersion(entry.sequence, entry.meta, entry.size, entry.crc, entry.extents))
