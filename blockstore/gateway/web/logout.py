"""Making a browser forget its Basic login. This module does no I/O.

A browser keeps one login for each host, and replaces it only after a refusal. It is therefore sent to a URL
that contains a placeholder login, and refused until it presents that. Its next page then asks for a key,
which may be the same as before. The browser is also told to drop the pages that it keeps for Back.
"""

from __future__ import annotations

import re
from typing import Final

from blockstore.gateway.web import error_pages, security
from blockstore.gateway.web.error_pages import RouteResult
from blockstore.gateway.web.layout import WebPage
from blockstore.gateway.web.urls import parse_query
from blockstore.runtime.http.messages import HttpRequest, HttpResponse

LOGOUT_PATH: Final = b"/logout"
PLACEHOLDER: Final = "-"
"""No access key can have this name."""

_HOST: Final = re.compile(r"[A-Za-z0-9._:\[\]-]{1,260}")


def log_out(request: HttpRequest) -> RouteResult:
    """Take the next step. With `switch` in the query, the last one asks for a key."""
    query, host = parse_query(request.query), request.headers.get("host", "")
    switch = "&switch" if "switch" in query else ""
    if "done" in query:
        return WebPage("Logged out", "logged_out.html", {"is_switching": "switch" in query})
    if "clear" in query:  # The last page loads this, because the one before it is cached only by then.
        return HttpResponse(200, {"Content-Type": "text/css", "Clear-Site-Data": '"cache"'})
    if not _HOST.fullmatch(host):
        return error_pages.LOG_IN
    if security.parse_basic_auth(request.headers) == (PLACEHOLDER, PLACEHOLDER):
        return HttpResponse(303, {"Location": f"//{host}/logout?done{switch}"})
    if "forget" in query:
        return error_pages.LOG_IN
    return HttpResponse(303, {"Location": f"//{PLACEHOLDER}:{PLACEHOLDER}@{host}/logout?forget{switch}"})
