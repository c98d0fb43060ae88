"""Format of the files in a backup repository: a header, encrypted frames, and their records.

`docs/formats/backup.md` specifies every byte. An independent reader based only on that page
(`tests/support/backup/reader.py`) is tested against this module.

Each frame is compressed and then encrypted with a per-file key, using its offset as the nonce. No nonce is
reused, and a frame cannot be decrypted at another offset or in another file.
"""

from __future__ import annotations

import hmac
import struct
from compression import zstd
from typing import Final, Literal

import msgspec

from blockstore.codec.access_key import is_access_key, plain_role
from blockstore.codec.decode_errors import MALFORMED
from blockstore.codec.messages import RESTRICTING_SETTINGS, CredentialView
from blockstore.errors import Corrupt, UnknownFormat
from blockstore.formatting import format_time_of_day
from blockstore.ids import KiB, MiB
from blockstore.runtime.interfaces import Buffer

FORMAT_VERSION: Final = 1
MAGIC: Final = b"BSBACKUP"
DATA_KEY_BYTES: Final = 32
SEED_BYTES: Final = 32
_HEADER: Final = struct.Struct("<8sHH32s")  # magic, version, kind, seed
HEADER_BYTES: Final = _HEADER.size
_LENGTH: Final = struct.Struct("<I")
LENGTH_BYTES: Final = _LENGTH.size
_END: Final = struct.Struct("<Q")  # Ends a listing: the offset of its directory frame.
END_BYTES: Final = _END.size

PIECE_BYTES_MAX: Final = 1 * MiB
"""The maximum bytes of a value in one frame. Larger values span several frames."""

FRAME_BYTES_MAX: Final = 64 * MiB
"""The limit on a frame's decompressed size. It fits a directory of 100,000 packs."""

BLOCK_BYTES: Final = 64 * KiB
"""Uncompressed bytes of listing items per frame. Looking up a name reads one such frame."""

COMPRESSION_LEVEL: Final = 3
_RAW, _ZSTD = b"\0", b"\1"
_TAG_BYTES = 16

Kind = Literal["pack", "listing", "version", "mark", "leave", "set", "heir", "prints", "archive", "locks"]
_KINDS: Final[dict[Kind, int]] = {
    "pack": 1, "listing": 2, "version": 3, "mark": 4, "leave": 5, "set": 6, "heir": 7,
    "prints": 8, "archive": 9, "locks": 10,
}  # fmt: skip


# --- frames


def compress_frame(body: Buffer) -> bytes:
    """Compress a frame body for `FrameCipher.seal`. This is the slow step, and can run in any thread."""
    packed = zstd.compress(body, COMPRESSION_LEVEL)
    return _ZSTD + packed if len(packed) < memoryview(body).nbytes else _RAW + bytes(body)


class FrameCipher:
    """Encryption and decryption of the frames of one file."""

    def __init__(self, data_key: bytes, kind: Kind, seed: bytes) -> None:
        # An embedded node imports this module for its records, and must not pay for the cipher.
        from cryptography.exceptions import InvalidTag
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        self._invalid_tag = InvalidTag
        self.header = _HEADER.pack(MAGIC, FORMAT_VERSION, _KINDS[kind], seed)
        self._cipher = AESGCM(hmac.digest(data_key, self.header, "sha256"))

    def seal(self, offset: int, body: bytes) -> bytes:
        """Return the encrypted frame for `offset`. `body` is a result of `compress_frame`."""
        sealed = self._cipher.encrypt(_nonce(offset), body, None)
        return _LENGTH.pack(len(sealed)) + sealed

    def open(self, offset: int, frame: Buffer, where: str) -> bytes:
        """Decrypt and decompress the frame at `offset`. Raises Corrupt, naming `where`."""
        view = memoryview(frame)
        if len(view) < LENGTH_BYTES + _TAG_BYTES or _LENGTH.unpack_from(view)[0] != len(view) - LENGTH_BYTES:
            raise Corrupt(where, f"the frame at offset {offset} has the wrong length")
        try:
            body = self._cipher.decrypt(_nonce(offset), bytes(view[LENGTH_BYTES:]), None)
        except self._invalid_tag:
            raise Corrupt(
                where, f"the frame at offset {offset} was modified or was encrypted with a different key"
            ) from None
        if body[:1] == _RAW:
            return body[1:]
        if body[:1] != _ZSTD:
            raise UnknownFormat(f"The compression in {where}", body[0] if body else 0, 1)
        decompressor = zstd.ZstdDecompressor()
        try:
            content = decompressor.decompress(memoryview(body)[1:], FRAME_BYTES_MAX)
        except zstd.ZstdError as error:
            raise Corrupt(where, str(error)) from None
        if not decompressor.eof or decompressor.unused_data:
            raise Corrupt(where, f"the frame at offset {offset} exceeds the maximum size")
        return content


def _nonce(offset: int) -> bytes:
    """Return the 12-byte nonce for the frame at `offset`."""
    return offset.to_bytes(12, "little")


def seed_of(header: Buffer, kind: Kind, where: str) -> bytes:
    """Return the seed from a file header. Raises Corrupt, or UnknownFormat for a newer version."""
    if len(header) < HEADER_BYTES or bytes(header[: len(MAGIC)]) != MAGIC:
        raise Corrupt(where, "invalid backup file header")
    _, version, number, seed = _HEADER.unpack_from(header)
    if version > FORMAT_VERSION:
        raise UnknownFormat(where, version, FORMAT_VERSION)
    if version != FORMAT_VERSION or number != _KINDS[kind]:
        raise Corrupt(where, f"it is not a {kind} file")
    return bytes(seed)


# --- records


class PackRange(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A range of a value's bytes, stored at `start` within a decompressed frame."""

    pack: int  # Index into the listing's directory.
    offset: int  # The frame's offset in the pack.
    stored: int  # The frame's stored size.
    start: int
    length: int


DELETED: Final = -1


class ListingEntry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A key and the location of its value. A `size` of `DELETED` marks a tombstone."""

    key: bytes
    meta: bytes = b""
    size: int = DELETED
    crc: int = 0  # crc32c of the value
    places: tuple[PackRange, ...] = ()


UNREADABLE_SEED_PREFIX: Final = b"was not readable"
"""The seed prefix of placeholder packs for unreadable values.

Their items have the original size but no data, so a restore by any release reports a checksum mismatch for
them.
"""


class PackRef(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A reference to a pack file. It includes the header's seed, so that no other pack can be substituted."""

    digest: bytes  # SHA-256 of the file
    seed: bytes
    size: int

    @property
    def is_unread(self) -> bool:
        """True if the pack is a placeholder for values that were unreadable during the backup."""
        return self.seed.startswith(UNREADABLE_SEED_PREFIX)


class ListingBlock(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A reference to a frame of items. `first` is its smallest key."""

    first: bytes
    offset: int
    stored: int


class ListingDirectory(msgspec.Struct, frozen=True, array_like=True):
    """The last frame of a listing."""

    packs: tuple[PackRef, ...]
    blocks: tuple[ListingBlock, ...]
    n_items: int


class ListingRef(msgspec.Struct, frozen=True, array_like=True, gc=False):
    digest: bytes  # SHA-256 of the file
    size: int
    n_items: int


class PredecessorCluster(msgspec.Struct, frozen=True, array_like=True):
    """A predecessor cluster whose backup history another cluster continues.

    `number` and `taken` are those of its latest version at the time. Later versions show that the predecessor
    is still running. If `taken` is infinite, later versions also belong to the continued history.
    """

    cluster: str
    number: int
    taken: float


class SavedSetting(msgspec.Struct, frozen=True, array_like=True):
    """An S3 setting of a bucket, as in `BucketSettingRecord`."""

    name: str
    value: str


class SavedSnapshot(msgspec.Struct, frozen=True, array_like=True):
    """A snapshot that a volume had at the time of a version."""

    name: str
    sequence: int
    created: float
    held: bool
    version: str  # The path of the version with its content.
    companion: str  # The path of that version's companion, or "".
    is_complete: bool  # The store could read all its values.

    @property
    def paths(self) -> tuple[str, ...]:
        return (self.companion, self.version) if self.companion else (self.version,)


class VersionRecord(msgspec.Struct, frozen=True):
    """A point-in-time backup of a volume. Newer listings override older ones for the same key."""

    name: str  # The volume's name.
    kind: str  # "bucket", "block" or "tree"
    policy: str
    cluster: str  # The cluster ID. Often empty in backups from early releases.
    volume: int  # The volume ID in that cluster.
    snapshot: str
    sequence: int
    taken: float  # Unix time, by the cluster's clock.
    listings: tuple[ListingRef, ...]  # newest first
    n_keys: int
    n_bytes: int
    until: bytes | None = None  # For an unfinished backup, the first key that is not included yet.
    base: str = ""  # For an unfinished backup, the file name of the complete version that it started from.
    release: str = ""  # The release that wrote this version.
    number: int = 0  # Greater than the numbers of all versions that the run saw. 0 in early releases.
    ahead: tuple[str, ...] = ()  # Unnumbered files that the run saw and whose time is not before `taken`.
    follows: tuple[PredecessorCluster, ...] = ()
    exact: bool = False
    """Every value was read, or proven unchanged since an exact version. Releases before 0.3.0 took equal
    checksums as proof, so their versions may hold stale values."""
    settings: tuple[SavedSetting, ...] = ()  # A bucket's S3 settings. From release 0.3.0 on.
    volume_settings: dict[str, bytes] = msgspec.field(default_factory=dict)
    """The volume's quota and expiry rules, as the volume stores them. From release 0.3.0 on."""
    versioning: str = ""  # "enabled", "suspended" or "locked" for a versioned bucket. From release 0.4.0 on.
    restrictions: tuple[SavedSetting, ...] = ()
    """Only in files: those `settings` that releases before 0.5.0 would fail to restore."""
    companion: str = ""  # The path of the backup with the bucket's object versions. From release 0.5.0 on.
    companion_of: str = ""  # In a companion, the name of its bucket.
    versioning_setting: bytes = b""  # In a companion, the bucket's encoded `VersioningSetting`.
    snapshots: tuple[SavedSnapshot, ...] = ()  # Oldest first. From release 0.7.0 on.
    is_snapshot: bool = False  # Holds one of the `snapshots` of the volume `companion_of`, or its history.

    @property
    def dependents(self) -> list[str]:
        """The paths of the other versions that belong to this one."""
        return [*filter(None, [self.companion]), *(path for saved in self.snapshots for path in saved.paths)]


class CompanionMeta(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The metadata of an item in a companion's listing."""

    meta: bytes
    stamp: bytes
    sequence: int


class LockRecord(msgspec.Struct, frozen=True):
    """The dates up to which Object Lock is known to protect the files of a repository."""

    mode: str
    dates: dict[bytes, int]  # Unix times, by a hash of the file's name and S3 version ID.
    expected_mode: str  # The strongest default retention since the operator last accepted one.
    expected_days: int


class PruneMark(msgspec.Struct, frozen=True):
    """The files that the next prune may delete."""

    dropped: tuple[str, ...]  # File names of versions.
    dead: tuple[str, ...]  # Files that no remaining version needs.


SCOPED_PREFIX = "scoped-"
"""Precedes the saved role of a certificate with a scope.

An earlier release would otherwise print a command that recreates the certificate without its scope.
"""


class SavedCredential(msgspec.Struct, frozen=True, array_like=True):
    name: str
    role: str
    fingerprint: str
    buckets: tuple[str, ...] | None = None  # As in `AccessKey`. None in sets from before release 0.3.0.
    prefixes: tuple[tuple[str, str], ...] = ()
    volumes: tuple[str, ...] = ()  # As in `CredentialView`, like the following fields.
    trees: tuple[str, ...] = ()
    secrets: str = ""
    lifetime: float = 0.0

    @classmethod
    def of(cls, view: CredentialView) -> SavedCredential:
        role = SCOPED_PREFIX * bool(view.volumes) + plain_role(view.role)
        return cls(
            view.name, role, view.fingerprint, view.buckets, view.prefixes, view.volumes, view.trees,
            view.secrets, view.lifetime,
        )  # fmt: skip

    @property
    def plain_role(self) -> str:
        return self.role.removeprefix(SCOPED_PREFIX)

    @property
    def is_access_key(self) -> bool:
        return is_access_key(self.fingerprint)


class SavedSchedule(msgspec.Struct, frozen=True, array_like=True):
    """A saved schedule. `of` names the volume (for snapshots) or the repository (for backups)."""

    of: str
    keep: str
    zone: str
    minute: int  # Minutes after midnight.

    @property
    def at(self) -> str:
        """The scheduled time of day, as text."""
        return format_time_of_day(self.minute)


class SavedArchive(msgspec.Struct, frozen=True, array_like=True):
    """An archive that the store listed, in any repository."""

    name: str
    repository: str
    backup_name: str


class VersionSet(msgspec.Struct, frozen=True):
    """A backup of a whole store, written by one run."""

    taken: float  # Unix time.
    versions: tuple[str, ...]  # File names.
    credentials: tuple[SavedCredential, ...]  # Authorized clients, without their private keys.
    snapshots: tuple[SavedSchedule, ...] = ()  # Snapshot schedules.
    backups: tuple[SavedSchedule, ...] = ()
    cluster: str = ""  # As in `VersionRecord`.
    names: tuple[str, ...] = ()  # Volume names, in the order of `versions`.
    number: int = 0  # As in `VersionRecord`.
    ahead: tuple[str, ...] = ()
    follows: tuple[PredecessorCluster, ...] = ()
    deleted: tuple[str, ...] | None = None
    """Files of the newest and the unfinished versions of volumes that the store did not have. None in sets
    from before release 0.3.0."""
    failed: tuple[str, ...] = ()  # names of volumes that could not be read and have no earlier version
    numbers: tuple[tuple[str, int], ...] = ()
    """Files of the versions that the run wrote, each with its `VersionRecord.number`. From release 0.3.0 on.
    """
    archives: tuple[SavedArchive, ...] | None = None  # None if unknown, as before release 0.4.0
    credentials_listed: float | None = None
    """If the run could not list the credentials: when an earlier one did, or 0 if none has."""
    limits: tuple[tuple[str, int | None, int | None], ...] = ()  # A pattern, its bytes and its volumes.


class SuccessorCluster(msgspec.Struct, frozen=True):
    """A cluster that was restored from a backup.

    `follows` maps each volume name to the predecessors of its first version. The key "" applies to version
    sets.
    """

    follows: dict[str, tuple[PredecessorCluster, ...]]


class ArchivedSnapshot(msgspec.Struct, frozen=True, array_like=True):
    name: str
    created: float  # Unix time.
    version: str  # The path of the version that holds the snapshot.


class ArchiveManifest(msgspec.Struct, frozen=True):
    """Everything that is needed to recall an archived volume. It is written after the versions verify."""

    name: str  # The volume's name.
    kind: str
    backup_name: str  # The `name` of the archive's versions.
    policy: str
    target: int  # The durability target in nines, or 0.
    created: float  # Unix time.
    n_bytes: int
    version: str  # The path of the version that holds the volume's last state.
    snapshots: tuple[ArchivedSnapshot, ...]  # oldest first
    settings: tuple[SavedSetting, ...]
    volume_settings: dict[str, bytes]
    schedule: SavedSchedule | None
    logs_deletes: bool
    restrictions: tuple[SavedSetting, ...] = ()  # As in `VersionRecord`.


_manifest = msgspec.msgpack.Decoder(ArchiveManifest).decode
_items = msgspec.msgpack.Decoder(list[ListingEntry]).decode
_directory = msgspec.msgpack.Decoder(ListingDirectory).decode
_version = msgspec.msgpack.Decoder(VersionRecord).decode
_set = msgspec.msgpack.Decoder(VersionSet).decode
_successor = msgspec.msgpack.Decoder(SuccessorCluster).decode
_mark = msgspec.msgpack.Decoder(PruneMark).decode
_companion_meta = msgspec.msgpack.Decoder(CompanionMeta).decode
_lock_record = msgspec.msgpack.Decoder(LockRecord).decode
_digests = msgspec.msgpack.Decoder(list[bytes]).decode
_encode = msgspec.msgpack.Encoder().encode


def encode(body: object) -> bytes:
    """Encode a frame body, such as a list of items, a directory or a version."""
    if isinstance(body, VersionRecord | ArchiveManifest):
        settings = (*body.settings, *body.restrictions)
        body = msgspec.structs.replace(
            body,
            settings=tuple(setting for setting in settings if setting.name not in RESTRICTING_SETTINGS),
            restrictions=tuple(setting for setting in settings if setting.name in RESTRICTING_SETTINGS),
        )
    return _encode(body)


def _merge_restrictions[WithSettings: (VersionRecord, ArchiveManifest)](
    record: WithSettings,
) -> WithSettings:
    if not record.restrictions:
        return record
    settings = sorted((*record.settings, *record.restrictions), key=lambda setting: setting.name)
    return msgspec.structs.replace(record, settings=tuple(settings), restrictions=())


def decode_items(body: bytes, where: str) -> list[ListingEntry]:
    """Decode a list of listing entries, or raise `Corrupt`."""
    try:
        return _items(body)
    except MALFORMED as error:
        raise Corrupt(where, str(error)) from None


def decode_directory(body: bytes, where: str) -> ListingDirectory:
    try:
        return _directory(body)
    except MALFORMED as error:
        raise Corrupt(where, str(error)) from None


def decode_version(body: bytes, where: str) -> VersionRecord:
    try:
        return _merge_restrictions(_version(body))
    except MALFORMED as error:
        raise Corrupt(where, str(error)) from None


def decode_mark(body: bytes, where: str) -> PruneMark:
    """Decode a prune mark, or raise `Corrupt`."""
    try:
        return _mark(body)
    except MALFORMED as error:
        raise Corrupt(where, str(error)) from None


def decode_set(body: bytes, where: str) -> VersionSet:
    """Decode a version set, or raise `Corrupt`."""
    try:
        return _set(body)
    except MALFORMED as error:
        raise Corrupt(where, str(error)) from None


def decode_successor(body: bytes, where: str) -> SuccessorCluster:
    try:
        return _successor(body)
    except MALFORMED as error:
        raise Corrupt(where, str(error)) from None


def decode_archive_manifest(body: bytes, where: str) -> ArchiveManifest:
    """Decode the manifest of an archive, or raise `Corrupt`."""
    try:
        return _merge_restrictions(_manifest(body))
    except MALFORMED as error:
        raise Corrupt(where, str(error)) from None


def decode_companion_meta(meta: bytes) -> CompanionMeta:
    try:
        return _companion_meta(meta)
    except MALFORMED as error:
        raise Corrupt("The backup of an object's version", str(error)) from None


def decode_lock_record(body: bytes, where: str) -> LockRecord:
    try:
        return _lock_record(body)
    except MALFORMED as error:
        raise Corrupt(where, str(error)) from None


def decode_digests(body: bytes, where: str) -> list[bytes]:
    try:
        return _digests(body)
    except MALFORMED as error:
        raise Corrupt(where, str(error)) from None


def encode_end(offset: int) -> bytes:
    """Encode the end marker of a file, which holds `offset`."""
    return _END.pack(offset)


def decode_end(end: Buffer) -> int:
    """Return the offset stored in the end marker of a file."""
    return int(_END.unpack(end)[0])
