"""Access to the metrics port: only a request with the node's token sees names (decision 0010).

Labels and the subjects of health checks are hidden unless this module lists them as public, so one that is
added later reveals nothing.
"""

from __future__ import annotations

import hmac
import re
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator
from pathlib import Path
from typing import Final

from blockstore.control.health.assessment import CODES
from blockstore.control.state.views import Views
from blockstore.errors import InvalidRequest
from blockstore.metrics import Metric
from blockstore.runtime.disk.secret_file import read_secret_file
from blockstore.runtime.http.messages import HttpHandler, HttpRequest, HttpResponse, text_response

PUBLIC_LABELS: Final = frozenset(
    ("node", "machine", "disk", "disk_class", "release", "share", "side", "kind", "state", "code", "severity",
     "muted")
)  # fmt: skip
"""The labels whose values identify hardware, or come from a fixed list."""
PUBLIC_SUBJECTS: Final = frozenset(("node", "machine", "link", "disk", "class", "policy"))
"""The types of a health check's subject that name no data."""

_TOKEN = re.compile(rb"[!-~]{16,1024}")

type MetricsHandler = Callable[[HttpRequest, bool], Awaitable[HttpResponse]]
"""Responds to a request. The second argument is True if the request had the node's token."""


def read_token(path: Path) -> bytes:
    """Return the token in a file, without surrounding white space, as Prometheus reads it.

    Raises:
        PermissionDenied: This user cannot read the file, or other users can access it.
        InvalidRequest: The file is missing, or holds no valid token.
    """
    token = read_secret_file(str(path), "metrics token file").strip()
    if not _TOKEN.fullmatch(token):
        raise InvalidRequest(
            f"The metrics token in {str(path)!r} must be 16 to 1,024 ASCII characters without spaces."
        ).with_remedy("Create one with `openssl rand -hex 32`.")
    return token


def authenticate_requests(respond: MetricsHandler, token: bytes | None) -> HttpHandler:
    """Return a handler that refuses any authorization except `token`, and passes other requests on."""

    async def authenticate(request: HttpRequest) -> HttpResponse:
        if (authorization := request.headers.get("authorization")) is None:
            return await respond(request, False)
        scheme, _, presented = authorization.encode("latin-1").partition(b" ")
        if token and scheme.lower() == b"bearer" and hmac.compare_digest(presented.strip(), token):
            return await respond(request, True)
        response = text_response(401, "Send the token in this node's --metrics-token-file, or no token.")
        response.headers["WWW-Authenticate"] = 'Bearer error="invalid_token"'
        return response

    return authenticate


def hide_names(metrics: Iterable[Metric], views: Views) -> Iterator[Metric]:
    """Replace the name of a volume with `id:ID`, and any other value that is not public with `hidden:N`.

    Different values of a label get different numbers, so series stay unique. Each health code has its own
    numbers, so that an unrelated check does not restart the timer of an alert.
    """
    aliases = defaultdict[tuple[str, str], dict[str, str]](dict)

    def hide(label: str, value: str, code: str) -> str:
        value_type = CODES.get(code) if label == "subject" else label
        if not value or (label == "subject" and value_type in PUBLIC_SUBJECTS):
            return value
        assigned = aliases[label, code]
        if value not in assigned:
            volume = views.volume_by_name(value) if value_type == "volume" else None
            assigned[value] = f"hidden:{len(assigned) + 1}" if volume is None else f"id:{volume.volume}"
        return assigned[value]

    for metric in metrics:
        code = dict(metric.labels).get("code", "")
        yield metric._replace(
            labels=tuple(
                (label, value if label in PUBLIC_LABELS else hide(label, value, code))
                for label, value in metric.labels
            )
        )
