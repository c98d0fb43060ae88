"""Requests to an S3-compatible bucket, with retries of transient failures (`S3Retry`)."""

from __future__ import annotations

import logging
import os
import random
import threading
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from blockstore.backoff import Backoff
from blockstore.errors import ConnectionLost, InvalidRequest, Unavailable
from blockstore.runtime.machine.monotonic import monotonic
from blockstore.s3_client.errors import describe_wrong_endpoint, find_error_code, translate_s3_error
from blockstore.s3_client.responses import MalformedResponse, S3Failure
from blockstore.s3_client.settings import read_settings

if TYPE_CHECKING:
    from blockstore.s3_client.client import S3Client


log = logging.getLogger("blockstore.s3")

RETRY_SECONDS = 600.0
FIRST_CONTACT_SECONDS = 60.0
"""The limit while the endpoint has never responded."""

MALFORMED_TRIES = 3
"""After this many malformed responses, an endpoint that has never given a valid one is not an S3 server."""

PAUSE_SECONDS = 0.2
"""The pause after the first failure. It doubles up to `PAUSE_SECONDS_MAX`."""

PAUSE_SECONDS_MAX = 15.0

SILENT_SECONDS = 5.0
"""Shorter waits are not reported."""

REPORT_SECONDS = 60.0
"""The interval between reports about a wait."""


class S3Retry:
    """Retry state that all threads share for one endpoint. Progress on any request extends all deadlines.

    Server restarts, network outages and throttling are transient. Only their duration distinguishes them from
    permanent failures, so attempts are not counted. An endpoint that has never responded is probably wrong,
    and is retried for only a minute.
    """

    def __init__(
        self,
        report: Callable[[str], None],
        clock: Callable[[], float] = monotonic,
        wait: Callable[[float], bool] | None = None,
    ) -> None:
        """Create a policy. `report` reports long waits. `wait` sleeps and returns True to give up."""
        self._cancelled = threading.Event()
        self._report, self._clock, self._wait = report, clock, wait or self._cancelled.wait
        self._has_responded = self._is_s3_server = False
        self._progress = self._reported_at = float("-inf")

    def stop_retrying(self) -> None:
        """Stop retrying. From now on each request gets one attempt."""
        self._cancelled.set()

    def run[T](self, attempt: Callable[[], T]) -> T:
        """Return the result of `attempt`, retrying with backoff while it raises Unavailable."""
        started, backoff = self._clock(), Backoff(PAUSE_SECONDS, PAUSE_SECONDS_MAX, random.random)
        n_malformed = 0
        while True:
            try:
                result = attempt()
            except Unavailable as error:
                self._is_s3_server |= bool(find_error_code(error))
                n_malformed += isinstance(error.__cause__, MalformedResponse)
                if n_malformed >= MALFORMED_TRIES and not self._is_s3_server:
                    raise describe_wrong_endpoint(error) from error.__cause__
                self._has_responded |= not isinstance(error, ConnectionLost)
                if self._cancelled.is_set() or self._has_expired(max(started, self._progress), error):
                    raise
                if self._wait(backoff.next()):
                    raise
            except Exception as error:
                self._is_s3_server |= bool(find_error_code(error))
                # a rejection shows that the server is up
                self._has_responded, self._progress = True, self._clock()
                raise
            else:
                self._is_s3_server = self._has_responded = True
                self._progress = self._clock()
                return result

    def _has_expired(self, since: float, error: Unavailable) -> bool:
        """Return True if the retry period has expired. Otherwise report the wait if a report is due."""
        now = self._clock()
        remaining = since + (RETRY_SECONDS if self._has_responded else FIRST_CONTACT_SECONDS) - now
        if remaining <= 0:
            return True
        if now - since >= SILENT_SECONDS and now - self._reported_at >= REPORT_SECONDS:
            self._reported_at = now
            self._report(f"{error} Still trying after {now - since:.0f} s; giving up in {remaining:.0f} s.")
        return False


class S3Connection:
    """A thread-safe connection to a bucket and prefix."""

    def __init__(
        self,
        url: str,
        report: Callable[[str], None] | None = None,
        settings: Mapping[str, str] | None = None,
        retry: S3Retry | None = None,
        *,
        allows_profile: bool = True,
    ) -> None:
        """Configure the client, without sending a request.

        Args:
            report: Receives messages about long waits.
            settings: Overrides the `AWS_*` variables of the environment.
            allows_profile: False ignores `~/.aws`, whose profiles can run programs.
        """
        from blockstore.s3_client.client import S3Client  # Importing botocore would slow down every command.

        self.url = url.rstrip("/")
        self.bucket, _, self.prefix = url.removeprefix("s3://").strip("/").partition("/")
        if not self.bucket:
            raise InvalidRequest(f"{url!r} has no bucket name. Use s3://BUCKET/PREFIX.")
        if not is_key_path(f"{self.bucket}/{self.prefix}".rstrip("/")):
            raise InvalidRequest(
                f"Cannot use {url!r}: it has a control character, or a segment that is empty, '.' or '..'."
            )
        self.settings = read_settings(os.environ, settings or {})
        self._client = S3Client(self.bucket, self.settings, allows_profile=allows_profile)
        self.retry = retry or S3Retry(report or _log)
        self.checksum = ""
        """The checksum algorithm for uploads, if the bucket requires one."""

    @property
    def is_plain(self) -> bool:
        """Whether the endpoint lacks TLS, which would detect corruption in transit."""
        return self._client.endpoint.lower().startswith("http://")

    def address(self) -> str:
        """Return the bucket's HTTP URL."""
        return self._client.address()

    @property
    def root(self) -> str:
        """The start of the keys of all files."""
        return f"{self.prefix}/" if self.prefix else ""

    def request[T](self, name: str, work: Callable[[S3Client], T]) -> T:
        """Call `work`, retrying transient failures. Errors become BlockStoreError, and mention `name`."""
        return self.retry.run(lambda: self.try_once(name, work))

    def try_once[T](self, name: str, work: Callable[[S3Client], T]) -> T:
        """Call `work` once, and convert its errors."""
        try:
            return work(self._client)
        except S3Failure as failure:
            raise translate_s3_error(self.url, name, failure) from failure


def is_key_path(path: str) -> bool:
    """Return True if every server and proxy leaves this path unchanged."""
    has_control = any(each < " " or each == "\x7f" or "\ud800" <= each <= "\udfff" for each in path)
    return not has_control and {"", ".", ".."}.isdisjoint(path.split("/"))


def _log(text: str) -> None:
    """Log the reason for retrying an S3 request."""
    log.info("s3_retry why=%s", text)
