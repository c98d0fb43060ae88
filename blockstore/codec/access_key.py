"""Says how control lists an access key, and how its secret is derived.

Pure. An access key is a credential record whose role and fingerprint both begin with `s3:`. Nodes of earlier
releases therefore keep, list and revoke it. No certificate has such a fingerprint and no message is allowed
to such a role, so no release lets its holder in as a client or counts it as an administrator.

The rest of the fingerprint is a random salt. The secret is keyed BLAKE2b of name and salt under the cluster's
grant key, so it is stored nowhere. Administrators and backups see the salt, and only nodes have the grant
key. The personalisation differs from that of `grant.py`: no grant's token tells anything about a secret.
"""

from __future__ import annotations

import base64
import hashlib
from typing import Final

from blockstore.codec.grant import KEY_BYTES

MARK: Final = "s3:"
SALT_BYTES: Final = 32
SECRET_BYTES: Final = 25
"""They make 40 characters, the length that some S3 clients expect."""


def is_access_key(fingerprint: str) -> bool:
    return fingerprint.startswith(MARK)


def plain_role(listed_role: str) -> str:
    """Returns the role as people name it, of an access key or a certificate."""
    return listed_role.removeprefix(MARK)


def derive_secret(grant_key: bytes, name: str, fingerprint: str) -> str:
    """Returns lower-case letters and digits, which need no quoting in a shell, a URL or a settings file."""
    assert len(grant_key) == KEY_BYTES
    assert is_access_key(fingerprint)
    content = f"{name}\0{fingerprint}".encode()
    digest = hashlib.blake2b(content, digest_size=SECRET_BYTES, key=grant_key, person=b"blockstore s3key")
    return base64.b32encode(digest.digest()).decode().lower()
