"""Messages for the terms and the use of credentials, at feature level 9.

`messages.py` states the rules for all messages and re-exports these.
"""

from __future__ import annotations

from blockstore.codec.wire.general_messages import Ok, Request
from blockstore.codec.wire.team_messages import CreateScopedCredential
from blockstore.ids import BY_NAME, RequestId, VolumeId


class CreateCredentialWithTerms(CreateScopedCredential, frozen=True, tag=314):
    """A request to register a certificate that expires or belongs to a gateway. The scope may be empty."""

    is_gateway: bool = False
    lifetime: float | None = None  # In seconds.


class SetGateway(Request[Ok], frozen=True, tag=315):
    """A request to grant or remove a certificate's right to fetch the secrets of access keys."""

    name: str
    is_gateway: bool
    request: RequestId


class ReportUse(Request[Ok], frozen=True, tag=316):
    """A gateway's report that a client has proved to hold an access key or a certificate."""

    name: str
    address: str = ""
    volume: VolumeId = BY_NAME  # The device of an NBD client.
    is_change: bool = False
