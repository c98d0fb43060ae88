"""The checks of `blockstore doctor` for credentials that permit more than they may be meant to."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from blockstore.admin.diagnosis import DiagnosticFinding
from blockstore.codec.messages import CredentialView


def check_credentials(credentials: Sequence[CredentialView]) -> Iterator[DiagnosticFinding]:
    """Name the credentials from before feature level 9 that have rights which new ones must be given."""
    valid = [view for view in credentials if not view.revoked]
    if inherited := [view.name for view in valid if view.secrets == "inherited"]:
        yield DiagnosticFinding(
            "secrets",
            "advice",
            f"These older certificates can read the secrets of access keys: {', '.join(inherited)}.",
            "Once all nodes are upgraded, run `blockstore credential set-gateway NAME on` for those of S3 "
            "gateways, and `off` for the others.",
        )
    open_ended = [
        f"{view.name} ({bucket}/{prefix}*)"
        for view in valid
        for bucket, prefix in view.prefixes
        if not view.created and not prefix.endswith("/")
    ]
    if open_ended:
        yield DiagnosticFinding(
            "prefixes",
            "advice",
            "These older access keys have a prefix without a final slash, which also matches longer folder "
            f"names: {', '.join(open_ended)}.",
            "Revoke each key, and create it again with a prefix that ends with / or, if that is intended, "
            "with *.",
        )
