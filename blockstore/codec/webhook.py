"""The names and addresses of webhooks, and the input of the delivery job.

Any part of a URL after its host may be a secret, so no error message repeats a URL or a token.
"""

from __future__ import annotations

import re
from base64 import b64encode
from typing import Final, NamedTuple
from urllib.parse import unquote_to_bytes, urlsplit

import msgspec

from blockstore.codec.messages import WebhookTarget
from blockstore.codec.scope import check_pattern
from blockstore.errors import InvalidRequest
from blockstore.ids import VolumeId

SECRET_CHARS_MAX: Final = 4_000

_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._-]{0,62}")
_URL = re.compile(r"[!-~]+")
_TOKEN = re.compile(r"([!-~]+( [!-~]+)?)?")
_PORTS: Final = {"http": 80, "https": 443}


class ReceiverAddress(NamedTuple):
    scheme: str
    host: str
    port: int
    authority: str  # The value of the Host header.
    path: str  # With the query.
    authorization: str  # The value of that header, or "".

    @property
    def origin(self) -> str:
        return f"{self.scheme}://{self.authority}"

    def __repr__(self) -> str:
        return f"<ReceiverAddress {self.origin}>"


class DeliveryOrder(msgspec.Struct, frozen=True):
    """A subscription that the job is to deliver."""

    volume: VolumeId
    volume_name: str
    kind: str
    subscription: int
    subscription_name: str
    webhook: str
    target: WebhookTarget


class JobOrders(msgspec.Struct, frozen=True):
    """One line of the job's standard input, in JSON. It replaces the previous one."""

    store: str
    bundle: str  # The path of the node's certificate, or "".
    parent: int  # The ID of the node's process.
    deliveries: frozenset[DeliveryOrder]  # The job exits if there are none.


def check_webhook(name: str, target: WebhookTarget) -> None:
    """Raise InvalidRequest unless the name and all parts of the target are valid."""
    if not _NAME.fullmatch(name):
        raise InvalidRequest("A webhook's name must have 1 to 63 characters from A-Z a-z 0-9 . _ -")
    check_pattern(target.volumes)
    parse_receiver(target)


def parse_receiver(target: WebhookTarget) -> ReceiverAddress:
    """Return where and how to post. A token without a scheme, such as `Basic`, is a bearer token."""
    refusal = InvalidRequest(
        "A webhook's URL must have the form http[s]://HOST[:PORT][/PATH], without a fragment, in at most "
        f"{SECRET_CHARS_MAX:,} characters. Percent-encode spaces and characters outside ASCII."
    )
    try:
        url = urlsplit(target.url)
        host, port = url.hostname or "", url.port
        host.encode("idna")
    except ValueError:
        raise refusal from None
    is_plain = _URL.fullmatch(target.url) and "#" not in target.url and len(target.url) <= SECRET_CHARS_MAX
    if not is_plain or url.scheme not in _PORTS or not host or port == 0:
        raise refusal
    if not _TOKEN.fullmatch(target.token) or len(target.token) > SECRET_CHARS_MAX:
        raise InvalidRequest(
            f"A webhook's token must be [SCHEME] TOKEN, in at most {SECRET_CHARS_MAX:,} ASCII characters."
        )
    authorization = f"Bearer {target.token}" if target.token and " " not in target.token else target.token
    if url.username is not None:
        if authorization:
            raise InvalidRequest("A webhook can have a token or a user in its URL, but not both.")
        authorization = (
            "Basic " + b64encode(unquote_to_bytes(f"{url.username}:{url.password or ''}")).decode()
        )
    path = (url.path or "/") + (f"?{url.query}" if url.query else "")
    authority = url.netloc.rpartition("@")[2]
    return ReceiverAddress(url.scheme, host, port or _PORTS[url.scheme], authority, path, authorization)
