"""A client for the API server of the test cluster. Polling with it costs far less CPU than kubectl."""

from __future__ import annotations

import http.client
import json
import ssl
from collections.abc import Callable
from contextlib import closing
from typing import Any

from tests.support import waiting

HOST = "10.88.0.1"
"""The address of the API server, the kubelets and the name server, in the cluster's network namespace."""
API_PORT = 6443
TOKEN = "test"
WAIT_SECONDS = 300
"""The deadline of every command and wait. It is generous, because the machine may be under load."""


def wait_until[T](probe: Callable[[], T], description: str) -> T:
    """Poll slowly, to spare the API server. Return the first true value of `probe`."""
    return waiting.wait_until(probe, description, poll_seconds=0.5)


def request(method: str, path: str, body: object = None) -> tuple[int, bytes]:
    """Send a request as the cluster's administrator, and return the response's status and body."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE  # The certificate is self-signed.
    headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": "application/json"}
    with closing(http.client.HTTPSConnection(HOST, API_PORT, timeout=60, context=context)) as connection:
        connection.request(method, path, None if body is None else json.dumps(body), headers)
        response = connection.getresponse()
        return response.status, response.read()


def fetch(path: str) -> Any:
    """Return the object at `path`, or None if it does not exist."""
    status, body = request("GET", path)
    if status == 404:
        return None
    assert status == 200, f"GET {path} returned {status}: {body!r}"
    return json.loads(body)


def has_condition(resource: Any, kind: str) -> bool:
    conditions = resource["status"].get("conditions", [])
    return any(condition["type"] == kind and condition["status"] == "True" for condition in conditions)
