"""Queries of the terms of credentials, which `transactions/credential_terms.py` changes."""

from __future__ import annotations

from typing import Final

from blockstore.codec.files.control_record import CredentialRecord, TermsRecord
from blockstore.control.state.views import Views

INHERITED_TERMS: Final = TermsRecord(secrets="inherited")


def find_terms(views: Views, name: str) -> TermsRecord:
    return views.terms(name) or INHERITED_TERMS


def list_expiring(views: Views) -> list[tuple[CredentialRecord, TermsRecord]]:
    """Return the valid credentials that will expire, the earliest first. The last admin never does."""
    valid = [record for record in views.credentials() if not record.revoked]
    has_spare_admin = sum(record.role == "admin" for record in valid) > 1
    expiring = [
        (record, terms)
        for record in valid
        if (terms := find_terms(views, record.name)).ends and (record.role != "admin" or has_spare_admin)
    ]
    return sorted(expiring, key=lambda entry: entry[1].ends)
