"""The records of which certificate has fetched the secret of which access key. This module performs no I/O.

A secret outlives the certificate that fetched it, so revoking the certificate must name the keys to rotate.
The first fetch of each secret by each certificate is committed before the secret is sent. Repetitions, such
as a gateway's every minute, change nothing. The records are separate from the audit trail, which forgets.
Whoever creates or rotates a credential also knows its secret, or its private key, and gets the same record.
"""

from __future__ import annotations

from itertools import islice

from blockstore.codec.access_key import is_access_key
from blockstore.codec.files.control_record import CredentialRecord, FetchedSecretRecord, Transaction
from blockstore.codec.messages import FetchedKeys
from blockstore.control.state.audit_trail import credential_of
from blockstore.control.state.transaction_builder import TransactionBuilder
from blockstore.control.state.views import Views, credential_key, fetched_secret_key, terms_key
from blockstore.control.transactions.credential_terms import check_may_fetch_secrets
from blockstore.errors import PermissionDenied
from blockstore.ids import RequestId
from blockstore.runtime.interfaces import Peer

FORGOTTEN_MAX = 200
"""The most records that revoking a key deletes. Any others have no effect."""


def is_unrecorded(views: Views, name: str, caller: Peer) -> bool:
    """Return True if a fetch must be recorded before the caller receives the key's current secret."""
    key, fetched = views.credential(name), views.fetched_secret(name, caller.name)
    if key is None or key.revoked or not credential_of(views, caller):
        return False
    return fetched != FetchedSecretRecord(key.fingerprint)


def record_fetch(views: Views, name: str, caller: Peer, request: RequestId) -> Transaction | None:
    """Build a transaction that records a fetch, unless that is unnecessary.

    It conflicts with the caller's revocation and with the loss of its right, so `list_keys` is final once
    either has been committed.
    """
    key, certificate = views.credential(name), views.credential(caller.name)
    if key is None or not is_unrecorded(views, name, caller):
        return None
    if certificate is not None and certificate.revoked:
        raise PermissionDenied(f"The credential {caller.name!r} has been revoked.")
    check_may_fetch_secrets(views, caller)
    draft = TransactionBuilder(views)
    draft.rely_on(credential_key(caller.name))
    draft.rely_on(terms_key(caller.name))
    draft.rely_on(credential_key(name))
    draft.put(fetched_secret_key(name, caller.name), FetchedSecretRecord(key.fingerprint))
    return draft.finish(request)


def record_issue(draft: TransactionBuilder, views: Views, key: CredentialRecord, caller: Peer) -> None:
    """Record that the caller knows the secret of another credential that it is creating or rotating."""
    if key.name != caller.name and credential_of(views, caller):
        draft.put(fetched_secret_key(key.name, caller.name), FetchedSecretRecord(key.fingerprint))


def forget_key(draft: TransactionBuilder, views: Views, name: str) -> None:
    """Delete the records of a credential that is being revoked."""
    for key, _ in islice(views.state.prefixed(fetched_secret_key(name, "")), FORGOTTEN_MAX):
        draft.delete(key)


def list_keys(views: Views, credential: str) -> FetchedKeys:
    """Return the credentials that still accept a secret which the certificate has fetched or issued."""
    keys, certificates = list[str](), list[str]()
    for key in views.credentials():
        fetched = None if key.revoked else views.fetched_secret(key.name, credential)
        if fetched is not None and fetched.fingerprint in (key.fingerprint, *dict(key.overlaps)):
            (keys if is_access_key(key.fingerprint) else certificates).append(key.name)
    return FetchedKeys(tuple(keys), tuple(certificates))
