"""Liveness and readiness checks on the S3 port, which need no access key (invariant 12).

A response consists of its status alone. However many checks arrive, a process has at most one probe of the
store in flight, and reuses its result for `RESULT_SECONDS`.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Collection, Sequence
from typing import Final

import trio

from blockstore.api.store import Store
from blockstore.errors import BlockStoreError, NotFound
from blockstore.gateway.s3.local_endpoints import with_local_domains
from blockstore.gateway.s3.request import bucket_in_host
from blockstore.runtime.http.messages import HttpHandler, HttpRequest, HttpResponse

LIVENESS_PATHS: Final = (b"/healthz", b"/minio/health/live")
READINESS_PATHS: Final = (
    b"/readyz",
    b"/minio/health/ready",
    b"/minio/health/cluster",
    b"/minio/health/cluster/read",
)
_CLUSTER_QUERIES: Final = ("maintenance=true", "maintenance=false")
"""MinIO's question whether a server may be stopped. A stateless gateway answers it with its readiness."""
PROBE_SECONDS: Final = 2.0
RESULT_SECONDS: Final = 1.0
_ABSENT_KEY: Final = "readiness probe"
"""No access key has a space in its name."""

log = logging.getLogger("blockstore.gateway")


class HealthChecks:
    """An HTTP handler that answers health checks, and passes every other request to `respond_s3`."""

    def __init__(
        self,
        store: Store,
        respond_s3: HttpHandler,
        is_stopping: trio.Event,
        *,
        public: Collection[str] = (),
        domains: Sequence[str] = (),
    ) -> None:
        """Leave out the paths that lie in one of the `public` buckets, whose readers send no key either."""
        self._store, self._respond_s3, self._is_stopping = store, respond_s3, is_stopping
        self._domains = with_local_domains(domains)
        self._paths = {
            path for path in (*LIVENESS_PATHS, *READINESS_PATHS) if path.decode().split("/")[1] not in public
        }
        self._probing = trio.Lock()
        self._has_answered, self._probe_at = True, -math.inf

    async def respond(self, request: HttpRequest) -> HttpResponse:
        """Handle one HTTP request."""
        if request.path not in self._paths or self._is_for_s3(request):
            return await self._respond_s3(request)
        request.record.operation = "HealthCheck"
        is_healthy = request.path in LIVENESS_PATHS or (
            await self._probe() and not self._is_stopping.is_set()
        )
        failure = 412 if request.query == "maintenance=true" else 503
        return HttpResponse(200 if is_healthy else failure, {"Cache-Control": "no-store"})

    def _is_for_s3(self, request: HttpRequest) -> bool:
        """Return True if a request for a health path could be signed, or names a bucket in its host."""
        is_maintenance = (
            request.path.startswith(b"/minio/health/cluster") and request.query in _CLUSTER_QUERIES
        )
        return bool(
            request.method not in ("GET", "HEAD")
            or (request.query and not is_maintenance)
            or "authorization" in request.headers
            or bucket_in_host(request.headers.get("host", ""), self._domains)
        )

    async def _probe(self) -> bool:
        """Return True if the store recently answered a key lookup, which needs the control plane's leader."""
        async with self._probing:
            if trio.current_time() >= self._probe_at:
                try:
                    await self._store.access_key(_ABSENT_KEY, timeout=PROBE_SECONDS)
                except BlockStoreError as error:
                    has_answered = isinstance(error, NotFound)
                    if self._has_answered and not has_answered:
                        log.warning("gateway_not_ready why=%r", str(error))
                    self._has_answered = has_answered
                self._probe_at = trio.current_time() + RESULT_SECONDS
            return self._has_answered
