"""The records of which certificate has fetched the secret of which access key. This module performs no I/O.

A secret outlives the certificate that fetched it, so revoking the certificate must name the keys to rotate.
The first fetch of each secret by each certificate is committed before the secret is sent. Repetitions, such
as a gateway's every minute, change nothing. The records are separate from the audit trail, which forgets.
Whoever creates or rotates a credential also knows its secret, or its private key, and gets the same record.

Whoever knows a certificate's private key can act as that certificate, so each record is also written for the
caller's own holders. Revoking or rotating a certificate in the middle of such a chain hides nothing.

If a certificate rotates itself, the cluster cannot tell which of its holders did that. Later records
name the new fingerprint in `via`. Only the client that presents it knows that they do not apply.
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
HOLDERS_MAX = 50
"""The most holders of a certificate that inherit its records. Revoked ones are omitted first."""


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
    key = views.credential(name)
    if key is None or not is_unrecorded(views, name, caller):
        return None
    draft = TransactionBuilder(views)
    record_holders(draft, views, key, caller)
    check_may_fetch_secrets(views, caller)
    draft.rely_on(terms_key(caller.name))
    draft.rely_on(credential_key(name))
    return draft.finish(request)


def record_holders(draft: TransactionBuilder, views: Views, key: CredentialRecord, caller: Peer) -> None:
    """Record that the caller, and whoever can act as the caller, knows the current secret of `key`."""
    if not credential_of(views, caller):
        return
    certificate = views.credential(caller.name) if caller.kind == "client" else None
    if certificate is not None and certificate.revoked:
        raise PermissionDenied(f"The credential {caller.name!r} has been revoked.")
    draft.rely_on(credential_key(caller.name))
    holders = {} if certificate is None else _find_holders(views, certificate, caller.fingerprint)
    if key.name == caller.name:
        holders = dict.fromkeys(holders, key.fingerprint)
    for holder, via in (holders | {caller.name: ""}).items():
        known = views.fetched_secret(key.name, holder)
        has_other_way = known is not None and known.fingerprint == key.fingerprint and known.via != via
        if holder != key.name:
            record = FetchedSecretRecord(key.fingerprint, "" if has_other_way else via)
            draft.put(fetched_secret_key(key.name, holder), record)


def _find_holders(views: Views, certificate: CredentialRecord, presented: str) -> dict[str, str]:
    """Return the others who know a valid private key of the certificate, each with the `via` to pass on."""
    folder, holders = fetched_secret_key(certificate.name, ""), dict[str, str]()
    for holder in (key.removeprefix(folder) for key, _ in views.state.prefixed(folder)):
        if known := _find_valid_record(views, certificate, holder):
            holders[holder] = known.via if known.fingerprint == presented else ""
    revoked = {record.name for record in views.credentials() if record.revoked}
    return dict(sorted(holders.items(), key=lambda item: item[0] in revoked)[:HOLDERS_MAX])


def _find_valid_record(views: Views, key: CredentialRecord, holder: str) -> FetchedSecretRecord | None:
    """Return the holder's record for a credential, if the secret that it names still works."""
    known = None if key.revoked else views.fetched_secret(key.name, holder)
    return known if known and known.fingerprint in (key.fingerprint, *dict(key.overlaps)) else None


def forget_key(draft: TransactionBuilder, views: Views, name: str) -> None:
    """Delete the records of a credential that is being revoked."""
    for key, _ in islice(views.state.prefixed(fetched_secret_key(name, "")), FORGOTTEN_MAX):
        draft.delete(key)


def list_keys(views: Views, credential: str, caller: Peer) -> FetchedKeys:
    """Return the credentials that still accept a secret which the certificate's holder may know.

    Secrets that stem from the caller's rotation of its own certificate are omitted, once no earlier secret of
    the same credential overlaps with them.
    """
    keys, certificates = list[str](), list[str]()
    for key in views.credentials():
        known = _find_valid_record(views, key, credential)
        if known and (not known.via or known.via != caller.fingerprint or key.overlaps):
            (keys if is_access_key(key.fingerprint) else certificates).append(key.name)
    return FetchedKeys(tuple(keys), tuple(certificates))
