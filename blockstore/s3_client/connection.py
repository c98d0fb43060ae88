"""Requests to an S3-compatible bucket through obstore, with adaptive timeouts and retries (`S3Retry`).

A request's timeout grows with its size and shrinks with the measured throughput. Requests therefore complete
on slow links, while an unresponsive server is retried soon. Dead connections fail earlier, through obstore's
TCP keepalive. Credentials, region and endpoint come from the usual environment variables
(`AWS_ACCESS_KEY_ID`, `AWS_ENDPOINT_URL` and so on).
"""

from __future__ import annotations

import logging
import os
import random
import threading
import time
from collections.abc import Callable, Mapping
from datetime import timedelta
from typing import Any, TypeVar

from blockstore.backoff import Backoff
from blockstore.errors import ConnectionLost, InvalidRequest, Unavailable
from blockstore.ids import KiB, MiB
from blockstore.s3_client.errors import translate_s3_error

T = TypeVar("T")

log = logging.getLogger("blockstore.s3")

REQUEST_SECONDS = 120
"""The timeout of a small request."""

INITIAL_BYTES_PER_SECOND = 8 * KiB
"""The throughput in bytes per second that is assumed until it has been measured."""

SLOWDOWN_MARGIN = 4
"""Timeouts allow for throughput to drop by this factor."""

SAMPLE_BYTES_MIN = MiB // 4
"""Smaller requests are not used to measure throughput."""


RETRY_SECONDS = 600.0
FIRST_CONTACT_SECONDS = 60.0
"""The limit while the endpoint has never responded."""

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
        clock: Callable[[], float] = time.monotonic,
        wait: Callable[[float], bool] | None = None,
    ) -> None:
        """Create a policy. `report` reports long waits. `wait` sleeps and returns True to give up."""
        self._cancelled = threading.Event()
        self._report, self._clock, self._wait = report, clock, wait or self._cancelled.wait
        self._has_responded = False
        self._progress = self._reported_at = float("-inf")

    def stop_retrying(self) -> None:
        """Stop retrying. From now on each request gets one attempt."""
        self._cancelled.set()

    def run(self, attempt: Callable[[], T]) -> T:
        """Return the result of `attempt`, retrying with backoff while it raises Unavailable."""
        started, backoff = self._clock(), Backoff(PAUSE_SECONDS, PAUSE_SECONDS_MAX, random.random)
        while True:
            try:
                result = attempt()
            except Unavailable as error:
                self._has_responded |= not isinstance(error, ConnectionLost)
                if self._cancelled.is_set() or self._has_expired(max(started, self._progress), error):
                    raise
                if self._wait(backoff.next()):
                    raise
            except Exception:
                # a rejection shows that the server is up
                self._has_responded, self._progress = True, self._clock()
                raise
            else:
                self._has_responded, self._progress = True, self._clock()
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
    ) -> None:
        """Configure the client. `report` logs long waits, and `settings` override the environment."""
        try:
            import obstore
            from obstore import exceptions
            from obstore.store import S3Store
        except ImportError:
            raise InvalidRequest(
                f"Access to {url} requires the obstore package. Run: pip install obstore"
            ) from None
        self.library, self.exceptions, self._store_class = obstore, exceptions, S3Store
        self._failures = (exceptions.BaseError, FileNotFoundError)
        self.url = url.rstrip("/")
        self.bucket, _, self.prefix = url.removeprefix("s3://").strip("/").partition("/")
        if not self.bucket:
            raise InvalidRequest(f"{url!r} has no bucket name. Use s3://BUCKET/PREFIX.")
        self._settings = dict(settings or {})
        self._environment = {**os.environ, **self._settings}
        self.retry = retry or S3Retry(report or _log)
        self._seconds_per_byte = 1 / INITIAL_BYTES_PER_SECOND
        self._stores: dict[tuple[int, str], Any] = {}
        self.checksum = ""
        """The checksum algorithm for uploads, if the bucket requires one."""
        self.store(0)

    def store(self, n_bytes: int) -> Any:
        """Return an obstore store whose timeout suits a transfer of `n_bytes`."""
        seconds, checksum = self._timeout_seconds(n_bytes), self.checksum  # Another thread may change it.
        store = self._stores.get((seconds, checksum))
        if store is None:
            options = {"aws_checksum_algorithm": checksum} if checksum else {}
            store = self._stores[seconds, checksum] = self._create_store(self.prefix, seconds, options)
        return store

    def store_at(self, url: str, n_bytes: int, headers: Mapping[str, str] | None = None) -> Any:
        """Return an obstore store that uses `url` verbatim as the bucket's URL, and also sends `headers`."""
        options = {"aws_endpoint_url": url, "aws_virtual_hosted_style_request": "true"}
        if self._environment.get("AWS_ENDPOINT_URL_S3"):
            options["aws_endpoint_url_s3"] = url  # it takes precedence over `aws_endpoint_url`
        return self._create_store("", self._timeout_seconds(n_bytes), options, headers)

    def _timeout_seconds(self, n_bytes: int) -> int:
        """Return the timeout for a transfer.

        There are few distinct values, as each has its own connections.
        """
        seconds = REQUEST_SECONDS
        while seconds < REQUEST_SECONDS + n_bytes * self._seconds_per_byte:
            seconds *= 2
        return seconds

    def _create_store(
        self, prefix: str, seconds: int, options: dict[str, str], headers: Mapping[str, str] | None = None
    ) -> Any:
        """Create an obstore client for `prefix` with the given timeout and no built-in retries."""
        config: Any = {name.lower(): value for name, value in self._settings.items()} | options
        client: Any = {"allow_http": self.is_plain, "timeout": timedelta(seconds=seconds)}
        if headers:
            client["default_headers"] = dict(headers)
        try:
            return self._store_class(
                self.bucket,
                prefix=prefix or None,
                config=config,
                client_options=client,
                retry_config={"max_retries": 0},
            )
        except self.exceptions.BaseError as error:
            reason = str(error).partition("\n")[0].rstrip(".")
            raise InvalidRequest(f"Cannot use {self.url}: {reason}.") from error

    @property
    def is_plain(self) -> bool:
        """Whether the endpoint lacks TLS, which would detect corruption in transit."""
        return self._endpoint().startswith("http://")

    def _endpoint(self) -> str:
        """Return the endpoint URL from the AWS environment variables, or an empty string."""
        names = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
        return next((self._environment[name] for name in names if self._environment.get(name)), "")

    def address(self) -> str:
        """Return the bucket's HTTP URL."""
        environment = self._environment
        is_host = environment.get("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", "").lower() in {
            "1",
            "true",
            "yes",
            "on",
        }
        endpoint = self._endpoint().rstrip("/")
        if endpoint:
            return endpoint if is_host else f"{endpoint}/{self.bucket}"
        region = environment.get("AWS_REGION") or environment.get("AWS_DEFAULT_REGION") or "us-east-1"
        return f"https://s3.{region}.amazonaws.com/{self.bucket}"

    @property
    def root(self) -> str:
        """The start of the keys of all files."""
        return f"{self.prefix}/" if self.prefix else ""

    def request(self, name: str, work: Callable[[Any], T], n_bytes: int = 0) -> T:
        """Call `work` with an obstore store, retrying transient failures. Errors become BlockStoreError."""
        return self.retry.run(lambda: self.try_once(name, work, n_bytes))

    def try_once(self, name: str, work: Callable[[Any], T], n_bytes: int = 0) -> T:
        """Call `work` once with an obstore store, convert its errors and update the throughput estimate."""
        started = time.monotonic()
        try:
            result = work(self.store(n_bytes))
        except self._failures as error:
            store_error = translate_s3_error(self.url, name, error)
            if isinstance(store_error, Unavailable) and time.monotonic() - started >= REQUEST_SECONDS:
                self._seconds_per_byte = 1 / INITIAL_BYTES_PER_SECOND
            raise store_error from error
        n_transferred = len(result) if isinstance(result, bytes) else n_bytes
        if n_transferred >= SAMPLE_BYTES_MIN:
            self._seconds_per_byte = SLOWDOWN_MARGIN * (time.monotonic() - started) / n_transferred
        return result


def _log(text: str) -> None:
    """Log the reason for retrying an S3 request."""
    log.info("s3_retry why=%s", text)
