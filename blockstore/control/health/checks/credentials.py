"""The health check for credentials that are in use and about to expire."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from typing import Final

from blockstore.control.health.findings import Concern, Finding, HealthCode
from blockstore.control.state.terms import list_expiring
from blockstore.control.state.views import Views
from blockstore.formatting import format_duration

CREDENTIAL_EXPIRING = HealthCode("credential-expiring", "credential", Concern.UPKEEP)

WARNING_SECONDS: Final = 7 * 86_400.0
IN_USE_SECONDS: Final = 31 * 86_400.0
"""A credential counts as in use for this long after its last use, so that a monthly job is covered."""


def check_expiring_credentials(views: Views, now: float) -> Iterator[Finding]:
    """Yield a finding for each credential in use that expires within a week. `now` is the cluster time.

    A credential with a lifetime of a week or less is only mentioned, because no rotation could end a warning.
    """
    for record, terms in list_expiring(views):
        use, name = views.last_use(record.name), shlex.quote(record.name)
        if terms.ends - now <= WARNING_SECONDS and use is not None and now - use.when <= IN_USE_SECONDS:
            yield CREDENTIAL_EXPIRING.finding(
                record.name,
                severity="warning" if terms.lifetime > WARNING_SECONDS else "info",
                what=f"Credential {record.name!r} is in use, and expires in "
                f"{format_duration(max(0.0, terms.ends - now))}.",
                since=terms.ends - min(terms.lifetime, WARNING_SECONDS),
                impact="Its clients will then be refused.",
                recovery="Nothing renews it automatically.",
                action=f"Renew it with `blockstore credential rotate {name} --overlap 7d`, or let it end and "
                f"run `blockstore cluster mute credential-expiring --of {name} --for 7d`.",
            )
