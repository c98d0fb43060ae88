"""The optional parts of an S3 access key: a foreign key ID, a supplied secret and prefixes.

A key with a supplied secret or with prefixes is an `ExtendedKeyRecord`, which holds a sealed secret for each
of its fingerprints whose secret was supplied. The other secrets are derived. This module performs no I/O.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from blockstore.codec.access_key import NAME_CHARS_MAX, derive_secret
from blockstore.codec.files.control_record import CredentialRecord, ExtendedKeyRecord
from blockstore.errors import InvalidRequest

PREFIXES_MAX: Final = 100
PREFIX_BYTES_MAX: Final = 1_024
"""The longest object name in S3."""
PREFIXES_TOTAL_BYTES_MAX: Final = 4_096
"""Limit for the pairs of one access key, including their bucket names. Every node keeps them in memory."""

_KEY_ID = re.compile(rf"(?!-)(?!.*[/,=:])[!-~]{{1,{NAME_CHARS_MAX}}}")
"""The excluded characters delimit the key ID in signatures and in HTTP Basic authentication."""
_CONTROL_CHARACTER = re.compile(r"[\x00-\x1f\x7f-\x9f]")


def check_key_id(name: str) -> None:
    """Raise InvalidRequest unless an access key can have this name."""
    if not _KEY_ID.fullmatch(name):
        # The name is not quoted, because it may be a secret that was passed by mistake.
        raise InvalidRequest(
            f"The access key ID is not a valid name. Use 1 to {NAME_CHARS_MAX} printable ASCII characters "
            "other than space, '/', ',', '=' and ':', and do not start with '-'."
        )


def normalize_prefixes(pairs: Iterable[tuple[str, str]]) -> tuple[tuple[str, str], ...]:
    """Return the pairs of a bucket and a prefix sorted and without duplicates, or raise InvalidRequest."""
    prefixes = tuple(sorted(set(pairs)))
    for bucket, prefix in prefixes:
        if not 0 < len(prefix.encode()) <= PREFIX_BYTES_MAX or _CONTROL_CHARACTER.search(prefix):
            raise InvalidRequest(
                f"A prefix in bucket {bucket[:64]!r} is not valid. Use 1 to {PREFIX_BYTES_MAX:,} bytes "
                "without control characters. For the whole bucket, give only its name."
            )
        if prefix.startswith(".snapshots/"):
            raise InvalidRequest(
                f"The prefix {prefix!r} names a snapshot. Give the prefix of the objects in the bucket, "
                "which also applies to all of its snapshots."
            )
        if prefix.endswith("*"):
            raise InvalidRequest(
                f"The prefix {prefix!r} is not a pattern, so it can have only one final '*'."
            )
    n_bytes = sum(len((bucket + prefix).encode()) for bucket, prefix in prefixes)
    if len(prefixes) > PREFIXES_MAX or n_bytes > PREFIXES_TOTAL_BYTES_MAX:
        raise InvalidRequest(
            f"An access key can have at most {PREFIXES_MAX} prefixes with {PREFIXES_TOTAL_BYTES_MAX:,} bytes "
            f"in total, but {len(prefixes):,} with {n_bytes:,} bytes were given. Create several keys."
        )
    return prefixes


def prefixes_of(record: CredentialRecord) -> tuple[tuple[str, str], ...]:
    """Return the pairs of a bucket and a prefix that a credential is limited to."""
    return record.prefixes if isinstance(record, ExtendedKeyRecord) else ()


def secret_of(record: CredentialRecord, fingerprint: str, grant_key: bytes) -> str:
    """Return the secret that belongs to the current or a previous fingerprint of an access key."""
    sealed = dict(record.sealed).get(fingerprint) if isinstance(record, ExtendedKeyRecord) else None
    if sealed is None:
        return derive_secret(grant_key, record.name, fingerprint)
    from blockstore.codec.sealed_secret import unseal_secret  # Slow to import and rarely needed.

    return unseal_secret(grant_key, record.name, fingerprint, sealed)


def with_secret(record: ExtendedKeyRecord, secret: str | None, grant_key: bytes) -> ExtendedKeyRecord:
    """Return the record with `secret` stored for its current fingerprint. None means a derived secret."""
    if secret is None:
        return record
    from blockstore.codec.sealed_secret import seal_secret  # Slow to import and rarely needed.

    sealed = seal_secret(grant_key, record.name, record.fingerprint, secret)
    return replace(record, sealed=(*record.sealed, (record.fingerprint, sealed)))


def without_ended_secrets(record: CredentialRecord) -> CredentialRecord:
    """Return the record without the stored secrets that were revoked or whose overlap was removed."""
    if not isinstance(record, ExtendedKeyRecord):
        return record
    valid = () if record.revoked else (record.fingerprint, *(old for old, _ in record.overlaps))
    return replace(record, sealed=tuple(entry for entry in record.sealed if entry[0] in valid))
