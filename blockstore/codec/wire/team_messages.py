"""Messages for scopes, limits and fetched secrets.

`messages.py` states the rules for all messages and re-exports these.
"""

from __future__ import annotations

from blockstore.codec.wire.control_messages import CreateCredential, View
from blockstore.codec.wire.general_messages import Ok, Request, WireStruct
from blockstore.ids import RequestId


class CreateScopedCredential(CreateCredential, frozen=True, tag=300):
    """A request to register a certificate with a scope.

    It has its own tag because an older node would ignore an added field and grant the whole cluster.
    """

    scope: tuple[tuple[str, str], ...] = ()


class SetScope(Request[View], frozen=True, tag=301):
    """A request to replace the scope of a certificate that has one. The view includes the change."""

    name: str
    scope: tuple[tuple[str, str], ...]
    request: RequestId


class ScopeReport(WireStruct, frozen=True, tag=303):
    """What a certificate's scope shares with others."""

    overlapping: tuple[tuple[str, str, str], ...]  # Its pattern, another certificate, and that one's pattern.
    deleted: tuple[str, ...]  # The matching volumes that are deleted, but still stored for their clones.
    unusable: tuple[str, ...] = ()  # The matching clones that have a base outside the scope.
    shadowed: tuple[str, ...] = ()  # The patterns whose role a wider pattern exceeds.


class ReviewScope(Request[ScopeReport], frozen=True, tag=302):
    name: str


class FetchedKeys(WireStruct, frozen=True, tag=305):
    names: tuple[str, ...]
    certificates: tuple[str, ...] = ()


class ListFetchedKeys(Request[FetchedKeys], frozen=True, tag=304):
    """A request for the credentials that still accept a secret which this certificate knows."""

    name: str


class SetLimit(Request[Ok], frozen=True, tag=306):
    """A request to replace the limit of a pattern, or to remove it if both numbers are None."""

    pattern: str
    n_bytes: int | None
    n_volumes: int | None
    request: RequestId
