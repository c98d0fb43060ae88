"""S3 access keys: their credential records and the derivation of their secrets.

An access key is a credential record whose role and fingerprint both begin with `s3:`. Nodes of earlier
releases can therefore store, list and revoke it. No certificate has such a fingerprint and no message is
permitted for such a role, so no release admits its holder as a client or counts it as an administrator.

The rest of the fingerprint is a random salt. The secret is the keyed BLAKE2b hash of the name and salt under
the cluster's grant key, so it is never stored. Administrators and backups see the salt, but only nodes have
the grant key. The personalization differs from that in `grant.py`, so a grant token reveals nothing about a
secret. A secret that the user supplies is stored instead (`sealed_secret.py`).
"""

from __future__ import annotations

import base64
import hashlib
from typing import Final

from blockstore.codec.grant import KEY_BYTES
from blockstore.errors import InvalidRequest

ACCESS_KEY_PREFIX: Final = "s3:"
ENDED_KEY: Final = "ended access key"
"""The `kind` of the `NotFound` for a key that was revoked or has expired."""
SALT_BYTES: Final = 32
SECRET_BYTES: Final = 25
"""Encodes to 40 characters, the length that some S3 clients expect."""
NAME_CHARS_MAX: Final = 63
"""The longest credential name that the control plane accepts."""
SUPPLIED_SECRET_CHARS_MIN: Final = 8
"""The same minimum as in MinIO."""
SUPPLIED_SECRET_BYTES_MAX: Final = 256


def is_access_key(fingerprint: str) -> bool:
    """Return True if the credential fingerprint denotes an S3 access key."""
    return fingerprint.startswith(ACCESS_KEY_PREFIX)


def plain_role(listed_role: str) -> str:
    """Return the role without the access key prefix."""
    return listed_role.removeprefix(ACCESS_KEY_PREFIX)


def check_secret(secret: str) -> None:
    """Raise InvalidRequest unless a user may supply this secret. The message never quotes it."""
    if not isinstance(secret, str):
        raise InvalidRequest(f"The secret must be a string, not {type(secret).__name__}.")
    if not secret.isprintable():
        raise InvalidRequest("The secret contains a line break or another unprintable character. Remove it.")
    if len(secret) < SUPPLIED_SECRET_CHARS_MIN or len(secret.encode()) > SUPPLIED_SECRET_BYTES_MAX:
        problem = "long" if len(secret) >= SUPPLIED_SECRET_CHARS_MIN else "short"
        raise InvalidRequest(
            f"The secret is {f'too {problem}' if secret else 'empty'}. Use at least "
            f"{SUPPLIED_SECRET_CHARS_MIN} characters and at most {SUPPLIED_SECRET_BYTES_MAX} bytes."
        )
    if secret != secret.strip():
        raise InvalidRequest("The secret begins or ends with a space. Remove it.")


def check_folder_prefix(bucket: str, prefix: str) -> None:
    """Raise InvalidRequest for a prefix that looks like a folder, but would also match its siblings."""
    if prefix and not prefix.endswith("/"):
        raise InvalidRequest(
            f"The prefix {prefix[:80]!r} in bucket {bucket[:64]!r} would also match {prefix[:80] + '0/'!r}. "
            "End it with / for a folder, or with * for all names that begin with it."
        )


def derive_secret(grant_key: bytes, name: str, fingerprint: str) -> str:
    """Return the secret as lowercase letters and digits, which need no quoting in a shell or URL."""
    assert len(grant_key) == KEY_BYTES
    assert is_access_key(fingerprint)
    content = f"{name}\0{fingerprint}".encode()
    digest = hashlib.blake2b(content, digest_size=SECRET_BYTES, key=grant_key, person=b"blockstore s3key")
    return base64.b32encode(digest.digest()).decode().lower()
