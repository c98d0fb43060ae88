"""The data model of a bucket: object names, metadata and etags.

A name is 1 to 1,024 bytes of UTF-8 without NUL. It is never normalized, so the NFC and NFD forms of a word
are different objects. `.`, `..`, `a//b` and names with newlines are valid, and code that maps names to paths
must reject them. Names sort bytewise, which for UTF-8 is code point order.

An object's metadata record is the MessagePack array `[1, modified, {key: value}]`: the format version, the
Unix time and the user's metadata. A copy appends its origin (`copy_origin.py`), and a change of the time
appends the original one (`object_time.py`).
"""

from __future__ import annotations

import re
import struct
from collections.abc import Mapping
from typing import Final

import msgspec

from blockstore.codec.decode_errors import MALFORMED
from blockstore.errors import Corrupt, InvalidRequest, NotFound, UnknownFormat
from blockstore.ids import KiB
from blockstore.public import public

OBJECT_NAME_BYTES_MAX: Final = 1_024
METADATA_BYTES_MAX: Final = 8 * KiB
"""The total UTF-8 size of keys and values. Metadata is stored in the index, which is kept in memory."""

META_VERSION: Final = 1


@public("blockstore")
class ObjectInfo(msgspec.Struct, frozen=True, gc=False):
    """The attributes of one version of an object.

    Attributes:
        name: The object's name.
        size: The size in bytes.
        etag: Identifies this version. It consists of the sequence number and the checksum, in hexadecimal.
        modified: The Unix time of the write, according to the clock of the client that wrote the object.
            An object that replaces another one always gets a later time, also from a copy, rename or restore.
        metadata: The user-defined metadata.
        sequence: The sequence number of the write within the bucket.
    """

    name: str
    size: int
    etag: str
    modified: float
    metadata: dict[str, str]
    sequence: int


@public("blockstore")
class CommonPrefix(msgspec.Struct, frozen=True, gc=False):
    """A listing entry that represents all objects whose names start with `name`.

    Only listings with a delimiter contain common prefixes. They are similar to directories.
    """

    name: str


# --- names


def key_of(name: str) -> bytes:
    """Return the stored key for an object name. Raises InvalidRequest if the name is invalid."""
    try:
        key = name.encode()
    except UnicodeEncodeError as error:
        raise InvalidRequest(
            f"The object name {name!r} cannot be encoded as UTF-8 because it has a lone surrogate at "
            f"position {error.start}. Decode the name with its original encoding."
        ) from None
    except AttributeError:
        raise InvalidRequest(f"An object name must be a str, not {type(name).__name__}.") from None
    if key and len(key) <= OBJECT_NAME_BYTES_MAX and b"\0" not in key:
        return key
    if not key:
        raise InvalidRequest("An object name must not be empty.")
    if len(key) > OBJECT_NAME_BYTES_MAX:
        raise InvalidRequest(
            f"The object name {name[:40]!r}… is {len(key)} bytes long in UTF-8. The limit is "
            f"{OBJECT_NAME_BYTES_MAX}."
        )
    raise InvalidRequest(f"The object name {name!r} must not contain a NUL character.")


def name_of(key: bytes) -> str:
    """Return the object name for a stored key."""
    try:
        return key.decode()
    except UnicodeDecodeError:
        raise Corrupt("An object's key", f"{key!r} is not UTF-8") from None


def prefix_key(prefix: str) -> bytes:
    """Return the stored form of a name prefix, which may be empty."""
    return key_of(prefix) if prefix else b""


def describe_object(bucket: str, name: str) -> str:
    """Describe an object for an error message, with newlines and trailing spaces visible."""
    return f"object {name!r} in bucket {bucket!r}"


def missing_object(bucket: str, name: str) -> NotFound:
    """Return the error for an object that does not exist."""
    return NotFound(describe_object(bucket, name), "object", name)


def reword_missing_key(bucket: str, name: str, error: NotFound) -> NotFound:
    """Reword a missing-key error with the object's name. Bucket and snapshot errors are unchanged."""
    return error if error.kind in ("bucket", "snapshot") else missing_object(bucket, name)


def is_missing_object(error: NotFound) -> bool:
    """Return True if the missing item is an object, rather than its bucket or a snapshot."""
    return error.kind == "object"


# Commands use these names in `BUCKET@SNAPSHOT:PREFIX`, so `@`, `:` and `/` are excluded. The rule for bucket
# names applies to all kinds of volumes.
_BUCKET_NAME = re.compile(r"[a-z0-9][a-z0-9._-]{0,62}")
_SNAPSHOT_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._+-]{0,127}")


def check_bucket_name(name: str) -> None:
    check_volume_name("bucket", name)


def check_volume_name(kind: str, name: str) -> None:
    """Raise InvalidRequest for an invalid volume name. `kind` is used in the message."""
    _check_name(kind, name, _BUCKET_NAME, "1 to 63 characters from a-z 0-9 . _ -")


def check_snapshot_name(name: str) -> None:
    _check_name("snapshot", name, _SNAPSHOT_NAME, "1 to 128 characters from A-Z a-z 0-9 . _ + -")


def _check_name(kind: str, name: str, pattern: re.Pattern[str], rule: str) -> None:
    """Raise `InvalidRequest` unless `name` is a string that matches the pattern."""
    # pyright: ignore[reportUnnecessaryIsInstance]  # not every program is typed
    if not isinstance(name, str):
        raise InvalidRequest(f"A {kind} name must be a str, not {type(name).__name__}.")
    if not pattern.fullmatch(name):
        abbreviated = name if len(name) <= 128 else name[:40] + "…"
        raise InvalidRequest(
            f"Invalid {kind} name {abbreviated!r}. Use {rule} and start with a letter or digit."
        )


# --- metadata


class _Meta(msgspec.Struct, frozen=True, array_like=True, gc=False):
    version: int
    modified: float
    metadata: dict[str, str]


class _CopiedMeta(_Meta, frozen=True, array_like=True, gc=False):
    origin: bytes = b""


class ObjectRecord(_CopiedMeta, frozen=True, array_like=True, gc=False):
    """All fields of a metadata record. `written` is None unless `modified` was set after the write."""

    written: float | None = None

    @property
    def first_time(self) -> float:
        """The time at which the object's bytes were written."""
        return self.modified if self.written is None else self.written


_decode_record = msgspec.msgpack.Decoder(ObjectRecord).decode
_pack_time = struct.Struct(">d").pack
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(_Meta).decode


def encode_meta(metadata: Mapping[str, str] | None, modified: float) -> bytes:
    """Encode the metadata record of an object written at the Unix time `modified`."""
    return _encode(_Meta(META_VERSION, modified, _check_metadata(metadata) if metadata else {}))


def decode_meta(meta: bytes) -> tuple[float, dict[str, str]]:
    """Return `(modified, metadata)` from a metadata record."""
    try:
        record = _decode(meta)
    except MALFORMED as error:
        raise _decode_error(meta, error) from None
    if record.version != META_VERSION:
        raise UnknownFormat("An object's metadata", record.version, META_VERSION)
    return record.modified, record.metadata


def with_origin(meta: bytes, origin: bytes) -> bytes:
    """Return a metadata record that also names the version from which the object was copied, if any."""
    return _encode(_CopiedMeta(META_VERSION, *decode_meta(meta), origin)) if origin else meta


def decode_origin(meta: bytes) -> bytes:
    """Return the origin in a metadata record, which is empty unless a copy wrote the object."""
    return decode_object_record(meta).origin


def encode_object_record(record: ObjectRecord) -> bytes:
    """Encode a metadata record, without the optional fields that it does not need."""
    if record.written is not None:
        return _encode(record)
    return with_origin(_encode(_Meta(META_VERSION, record.modified, record.metadata)), record.origin)


def decode_object_record(meta: bytes) -> ObjectRecord:
    """Return all fields of a metadata record."""
    try:
        record = _decode_record(meta)
    except MALFORMED as error:
        raise _decode_error(meta, error) from None
    if record.version != META_VERSION:
        raise UnknownFormat("An object's metadata", record.version, META_VERSION)
    return record


def try_decode_object_record(meta: bytes) -> ObjectRecord | None:
    """Return all fields of a metadata record, or None if the bytes are something else."""
    try:
        record = _decode_record(meta)
    except MALFORMED:
        return None
    return record if record.version == META_VERSION else None


def is_dated_before(meta: bytes, time: float) -> bool:
    """Return True if a record's `modified` is before `time`. Every put checks this, so nothing is decoded."""
    return meta[3:11] < _pack_time(time)  # Positive big-endian floats sort like their bytes.


def _decode_error(meta: bytes, error: Exception) -> Corrupt | UnknownFormat:
    """Return the error for an undecodable record, which may be of a newer version with another shape."""
    try:
        fields = msgspec.msgpack.decode(meta, type=list[msgspec.Raw])
        version = msgspec.msgpack.decode(fields[0], type=int)
    except (*MALFORMED, IndexError):
        return Corrupt("An object's metadata", str(error))
    if version > META_VERSION:
        return UnknownFormat("An object's metadata", version, META_VERSION)
    return Corrupt("An object's metadata", str(error))


def _check_metadata(metadata: Mapping[str, str]) -> dict[str, str]:
    """Validate the types and size of user metadata and return a copy."""
    if not isinstance(metadata, Mapping):  # pyright: ignore[reportUnnecessaryIsInstance]
        raise InvalidRequest(f"Metadata must be a mapping of str to str, not {metadata!r}.")
    n_bytes = 0
    for key, value in metadata.items():
        # Callers without a type checker may pass other types.
        for text in (key, value):
            if not isinstance(text, str):  # pyright: ignore[reportUnnecessaryIsInstance]
                raise InvalidRequest(
                    f"Metadata keys and values must be str, but {text!r} is {type(text).__name__}."
                )
            try:
                n_bytes += len(text.encode())
            except UnicodeEncodeError:
                raise InvalidRequest(
                    f"The metadata text {text!r} cannot be encoded as UTF-8 because it has a lone surrogate."
                ) from None
        if not key:
            raise InvalidRequest("A metadata key must not be empty.")
    if n_bytes > METADATA_BYTES_MAX:
        raise InvalidRequest(
            f"The metadata is {n_bytes} bytes long, but the limit is {METADATA_BYTES_MAX}. Store larger "
            "data in an object."
        )
    return dict(metadata)


# --- etags


_ETAG = re.compile(r"([0-9a-f]{1,16})-([0-9a-f]{8})")


def etag_of(sequence: int, crc: int) -> str:
    """Return the etag for a version's sequence number and checksum."""
    return f"{sequence:x}-{crc:08x}"


def sequence_of_etag(etag: str) -> int:
    """Return the sequence in an etag, which alone identifies a version of an object."""
    match = _ETAG.fullmatch(etag)
    if match is None or not (sequence := int(match[1], 16)):
        raise InvalidRequest(
            f"Invalid etag {etag!r}. Use `stat` or `blockstore ls -l` to see an object's etag."
        )
    return sequence


def crc_of_etag(etag: str) -> int:
    """Return the checksum of the object's bytes from an etag."""
    return int(etag.rpartition("-")[2], 16)


def info_of(key: bytes, sequence: int, meta: bytes, size: int, crc: int) -> ObjectInfo:
    """Build an `ObjectInfo` from the fields of an index entry."""
    modified, metadata = decode_meta(meta)
    return ObjectInfo(name_of(key), size, etag_of(sequence, crc), modified, metadata, sequence)
