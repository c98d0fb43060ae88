"""Control plane transactions that rotate a certificate or an access key's secret.

The credential keeps its name, role and scope. Its record lists each previous fingerprint with the end of
its overlap. The leader removes a fingerprint when that time has passed, so nodes close its connections as
after a revocation, and a clock that is set back cannot revive it. This module performs no I/O.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from blockstore.codec.access_key import ACCESS_KEY_PREFIX, check_secret, is_access_key
from blockstore.codec.files.control_record import (
    CredentialRecord,
    ExtendedKeyRecord,
    RotatedCredentialRecord,
    ScopedCredentialRecord,
    TermsRecord,
    Transaction,
)
from blockstore.codec.messages import RotateCredential
from blockstore.control.state.transaction_builder import TransactionBuilder
from blockstore.control.state.views import Views, credential_key
from blockstore.control.transactions import credential_terms, fetched_secrets, key_options
from blockstore.control.transactions.commands import FINGERPRINT
from blockstore.control.transactions.credentials import JOIN, check_unregistered
from blockstore.errors import InvalidRequest, NotFound, PreconditionFailed
from blockstore.ids import RequestId
from blockstore.runtime.interfaces import Peer

OVERLAP_SECONDS_MAX: Final = 366 * 86_400.0
OWN_OVERLAP_SECONDS_MIN: Final = 2.0
"""The time that a caller's own certificate stays valid, so that the caller receives the response."""
PREVIOUS_MAX: Final = 4
"""The limit for unfinished overlaps of one credential. A gateway tries each secret."""
ENDED_PER_TRANSACTION_MAX: Final = 4
"""A record with 100 buckets takes 7 KB, and 13 KB with the most prefixes and supplied secrets."""


def rotate_credential(
    views: Views, message: RotateCredential, caller: Peer, now: float, renewed: TermsRecord | None = None
) -> Transaction | None:
    """Build a transaction that rotates a credential at wall-clock time `now`, or None if that is done.

    Earlier overlaps end no later than the new one, so an overlap of 0 ends all of them. `renewed`
    replaces the credential's terms.
    """
    name, record = message.name, views.credential(message.name)
    if record is None or record.revoked:
        raise NotFound(f"valid credential {name!r}", "credential", name)
    if record.role == JOIN:
        raise InvalidRequest(f"{name!r} is a join credential, which cannot be rotated. Create a new one.")
    if not 0 <= message.overlap <= OVERLAP_SECONDS_MAX:
        raise InvalidRequest("The overlap must be between 0 seconds and 366 days.")
    if record.fingerprint == message.fingerprint:
        return None  # A very late retry. After a refusal, the client would delete the only valid file.
    if record.fingerprint != message.expected:
        raise PreconditionFailed(f"Credential {name!r} was changed by another client. It was not rotated.")
    is_same_kind = is_access_key(message.fingerprint) == is_access_key(record.fingerprint)
    if not is_same_kind or not FINGERPRINT.fullmatch(message.fingerprint.removeprefix(ACCESS_KEY_PREFIX)):
        raise InvalidRequest("Invalid request from the client: the new fingerprint is malformed.")
    check_unregistered(views, message.fingerprint)
    is_own = (caller.kind, caller.name) == ("client", name) and not is_access_key(record.fingerprint)
    ends = now + max(message.overlap, OWN_OVERLAP_SECONDS_MIN if is_own else 0.0)
    previous = [(old, min(until, ends)) for old, until in (*record.overlaps, (record.fingerprint, ends))]
    previous = [(old, until) for old, until in previous if until > now]
    if len(previous) > PREVIOUS_MAX and message.overlap:
        raise InvalidRequest(
            f"Credential {name!r} already has {PREVIOUS_MAX} previous versions that still work. Wait until "
            "an overlap ends, or rotate it with an overlap of 0."
        )
    rotated = _rotated_record(record, message, tuple(previous), views.cluster().grant_key)
    draft = TransactionBuilder(views)
    draft.put(credential_key(name), rotated)
    fetched_secrets.record_holders(draft, views, rotated, caller)
    if renewed is not None:
        credential_terms.put_terms(draft, views, name, renewed)
    return draft.finish(message.request)


def _rotated_record(
    record: CredentialRecord,
    message: RotateCredential,
    previous: tuple[tuple[str, float], ...],
    grant_key: bytes,
) -> CredentialRecord:
    """Return the record with the new fingerprint and secret, and with the same role and restrictions."""
    if message.secret is not None:
        if not is_access_key(record.fingerprint):
            raise InvalidRequest(f"{record.name!r} is a certificate, which has no secret.")
        check_secret(message.secret)
        if message.secret == key_options.secret_of(record, record.fingerprint, grant_key):
            raise InvalidRequest(f"Access key {record.name!r} already has this secret. It was not rotated.")
    elif isinstance(record, ScopedCredentialRecord):
        return replace(record, fingerprint=message.fingerprint, previous=previous)
    elif not isinstance(record, ExtendedKeyRecord):
        return RotatedCredentialRecord(
            record.name, record.role, message.fingerprint, buckets=record.buckets, previous=previous
        )
    if not isinstance(record, ExtendedKeyRecord):
        record = ExtendedKeyRecord(record.name, record.role, record.fingerprint, buckets=record.buckets)
    rotated = replace(record, fingerprint=message.fingerprint, previous=previous)
    return key_options.without_ended_secrets(key_options.with_secret(rotated, message.secret, grant_key))


def next_overlap_end(views: Views) -> float | None:
    """Return the wall-clock time at which the first overlap ends, or None if there is no overlap."""
    return min((until for record in views.credentials() for _, until in record.overlaps), default=None)


def end_overlaps(views: Views, now: float, request: RequestId) -> Transaction:
    """Build a transaction that removes fingerprints whose overlap has ended, for a few credentials."""
    draft = TransactionBuilder(views)
    due = [record for record in views.credentials() if any(until <= now for _, until in record.overlaps)]
    for record in due[:ENDED_PER_TRANSACTION_MAX]:
        remaining = tuple((old, until) for old, until in record.overlaps if until > now)
        shortened = key_options.without_ended_secrets(replace(record, previous=remaining))
        draft.put(credential_key(record.name), shortened)
    return draft.finish(request)
