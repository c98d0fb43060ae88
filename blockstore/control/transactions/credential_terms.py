"""The terms of a credential: its expiry, its file trees, and its right to fetch secrets (decision 0109).

Every credential that is created from feature level 9 on has a `TermsRecord`. An older one has
`INHERITED_TERMS` until an admin changes them. This module performs no I/O.
"""

from __future__ import annotations

import math
from typing import Final

from msgspec.structs import replace

from blockstore.codec.access_key import is_access_key
from blockstore.codec.feature_level import LEVEL_WITH_CREDENTIAL_TERMS
from blockstore.codec.files.control_record import (
    CredentialRecord,
    ScopedCredentialRecord,
    TermsRecord,
    Transaction,
)
from blockstore.codec.messages import SetGateway
from blockstore.control.state.terms import find_terms
from blockstore.control.state.transaction_builder import TransactionBuilder
from blockstore.control.state.views import Views, credential_key, last_use_key, terms_key
from blockstore.errors import InvalidRequest, NotFound, PermissionDenied
from blockstore.runtime.interfaces import Peer

DEFAULT_TERMS: Final = TermsRecord()
LIFETIME_SECONDS_MIN: Final = 1.0
LIFETIME_SECONDS_MAX: Final = 3_660 * 86_400.0


def put_new_terms(draft: TransactionBuilder, views: Views, name: str, terms: TermsRecord) -> None:
    """Add the terms of a new credential, which replace everything about an earlier one of that name."""
    if terms.ends or terms.trees or views.common_level() >= LEVEL_WITH_CREDENTIAL_TERMS:
        put_terms(draft, views, name, terms)
        draft.delete(last_use_key(name))


def put_terms(draft: TransactionBuilder, views: Views, name: str, terms: TermsRecord) -> None:
    """Add a write of a credential's terms, or raise InvalidRequest while a node would ignore them."""
    if views.common_level() < LEVEL_WITH_CREDENTIAL_TERMS:
        raise InvalidRequest(
            "A node runs a release that cannot enforce the terms of credentials. Upgrade it."
        )
    draft.put(terms_key(name), terms)


def with_lifetime(terms: TermsRecord, lifetime: float, now: float) -> TermsRecord:
    """Return terms that end `lifetime` seconds after `now`, or never if it is infinite."""
    if lifetime == math.inf:
        return replace(terms, lifetime=0.0, ends=0.0)
    if not LIFETIME_SECONDS_MIN <= lifetime <= LIFETIME_SECONDS_MAX:
        raise InvalidRequest("A credential must expire after at least a second and at most ten years.")
    return replace(terms, lifetime=lifetime, ends=now + lifetime)


# --- the right to fetch secrets


def can_be_gateway(record: CredentialRecord) -> bool:
    """Return True for a certificate whose terms decide whether it may fetch secrets."""
    return record.role in ("read", "edit", "write") and not isinstance(record, ScopedCredentialRecord)


def describe_secrets_right(record: CredentialRecord, terms: TermsRecord) -> str:
    """Return the value of `CredentialView.secrets`."""
    if record.revoked:
        return ""
    return "admin" if record.role == "admin" else terms.secrets if can_be_gateway(record) else ""


def check_may_fetch_secrets(views: Views, caller: Peer) -> None:
    """Raise PermissionDenied unless the caller is an admin or a gateway, or the store has no certificates."""
    if caller.role != "admin" and caller.kind == "client" and not find_terms(views, caller.name).secrets:
        raise PermissionDenied(
            f"The credential {caller.name!r} may not read the secrets of access keys."
        ).with_remedy(
            f"If it belongs to an S3 gateway, run `blockstore credential set-gateway {caller.name} on` as an "
            "admin."
        )


def check_gateway(record: CredentialRecord) -> None:
    """Raise InvalidRequest unless the credential can have, or lose, the right to fetch secrets."""
    if not can_be_gateway(record):
        kind = "an access key" if is_access_key(record.fingerprint) else f"for the role {record.role}"
        raise InvalidRequest(
            f"The credential {record.name!r} is "
            f"{'limited to some volumes' if isinstance(record, ScopedCredentialRecord) else kind}. Only "
            "certificates for all volumes with the role read, edit or write can be marked as a gateway's. "
            "The role admin can always read secrets."
        )


def set_gateway(views: Views, message: SetGateway) -> Transaction | None:
    """Build a transaction that grants or removes the right to fetch secrets, or None if that is done."""
    name, record = message.name, views.credential(message.name)
    if record is None or record.revoked:
        raise NotFound(f"valid credential {name!r}", "credential", name)
    check_gateway(record)
    terms = find_terms(views, name)
    changed = replace(terms, secrets="gateway" if message.is_gateway else "")
    if changed == terms:
        return None
    draft = TransactionBuilder(views)
    draft.rely_on(credential_key(name))
    put_terms(draft, views, name, changed)
    return draft.finish(message.request)
