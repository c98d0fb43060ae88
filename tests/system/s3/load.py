"""Workers that continuously put, get, list and delete objects and verify every response."""

from __future__ import annotations

import random
import re
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from blockstore.ids import MiB
from tests.support.waiting import wait_until
from tests.system.s3.bare_client import BROKEN, RawS3Connection
from tests.system.s3.gateways import LIMIT_SECONDS, GatewayEndpoint

LARGE = 5 * MiB
SIZES = (10, 4096, 4096, 100_000, 100_000, 300_000)
N_NAMES = 3


class S3LoadWorker(threading.Thread):
    """A client with its own object names. It stops at the first wrong response or lost connection."""

    def __init__(self, door: GatewayEndpoint, bucket: str, number: int) -> None:
        super().__init__(daemon=True)
        self.server, self.bucket, self.number = door, bucket, number
        self.n_responses = 0
        self.error: BaseException | None = None
        self.stopping = threading.Event()
        self._rng = random.Random(number)
        self._sizes = (*SIZES, LARGE) if number % 8 == 0 else SIZES
        self._may_hold: dict[str, list[bytes | None]] = {f"{number}/{n}": [None] for n in range(N_NAMES)}
        """The last acknowledged value, followed by unacknowledged ones. None means no object."""

    def run(self) -> None:
        try:
            with RawS3Connection(self.server) as connection:
                while not self.stopping.is_set():
                    act = self._rng.choice([self._put] * 4 + [self._get] * 4 + [self._remove, self._list])
                    act(connection, self._rng.choice(list(self._may_hold)))
                    self.n_responses += 1
        except Exception as error:
            self.error = error

    def check(self, door: GatewayEndpoint) -> None:
        with RawS3Connection(door) as connection:
            for name in self._may_hold:
                self._get(connection, name)

    def _put(self, connection: RawS3Connection, name: str) -> None:
        body = self._rng.randbytes(self._rng.choice(self._sizes))
        self._may_hold[name].append(body)
        status, response = connection.ask("PUT", f"/{self.bucket}/{name}", body)
        while status == 503 and len(body) == LARGE:  # the gateway no longer has the body, so it cannot retry
            with RawS3Connection(self.server) as another:
                status, response = another.ask("PUT", f"/{self.bucket}/{name}", body)
        assert status == 200, (name, len(body), response)
        self._may_hold[name] = [body]

    def _remove(self, connection: RawS3Connection, name: str) -> None:
        self._may_hold[name].append(None)
        status, response = connection.ask("DELETE", f"/{self.bucket}/{name}")
        assert status == 204, (name, response)
        self._may_hold[name] = [None]

    def _get(self, connection: RawS3Connection, name: str) -> None:
        status, body = connection.ask("GET", f"/{self.bucket}/{name}")
        assert status == 200 or b"NoSuchKey" in body, (name, body)
        if (body if status == 200 else None) not in self._may_hold[name]:
            raise AssertionError(f"{name} is not what was acknowledged: {status}, {len(body)} bytes")

    def _list(self, connection: RawS3Connection, _: str) -> None:
        status, response = connection.ask("GET", f"/{self.bucket}?list-type=2&prefix={self.number}%2F")
        assert status == 200, response
        expected = [name for name, (held,) in self._may_hold.items() if held is not None]
        assert re.findall("<Key>(.*?)</Key>", response.decode()) == expected

    @property
    def was_cut_off(self) -> bool:
        return isinstance(self.error, BROKEN)


@contextmanager
def working(doors: Sequence[GatewayEndpoint], bucket: str) -> Iterator[list[S3LoadWorker]]:
    """Run one worker per endpoint during the block."""
    workers = [S3LoadWorker(door, bucket, number) for number, door in enumerate(doors)]
    for worker in workers:
        worker.start()
    try:
        yield workers
    finally:
        for worker in workers:
            worker.stopping.set()
        for worker in workers:
            worker.join(LIMIT_SECONDS)


def wait_for_progress(workers: Sequence[S3LoadWorker], n_answers: int = 20) -> None:
    """Wait until each worker has received that many more correct responses."""
    goals = {worker: worker.n_responses + n_answers for worker in workers}
    wait_until(lambda: all(worker.error or worker.n_responses >= goal for worker, goal in goals.items()))
    for worker in workers:
        if worker.error:
            raise worker.error
