"""Blocking calls that run inline stay correct with concurrent threads and signal handlers."""

from __future__ import annotations

import gc
import signal
import sys
import threading
import time
import uuid
from collections import defaultdict
from collections.abc import Generator
from pathlib import Path
from types import FrameType

import pytest

import blockstore
from blockstore import aio
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.errors import NotFound
from blockstore.runtime.loop import inline_loop

N_THREADS = 16
ROUNDS = 30


@pytest.fixture(autouse=True)
def collected() -> Generator[None]:
    """Collect what interrupted calls left open here, where the warnings are allowed."""
    yield
    gc.collect()


@pytest.fixture(params=["lent", "handed over", "cluster"])
def store(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Generator[blockstore.Store]:
    """An embedded store with inline execution, one with unsupported trio internals, or a cluster client."""
    if request.param == "cluster":
        running: LocalCluster = request.getfixturevalue("cluster")
        with blockstore.connect(running.location, credentials=running.credentials) as connected:
            yield connected
        return
    if request.param == "handed over":

        def changed(_: object) -> None:
            raise AttributeError

        monkeypatch.setattr(inline_loop._TrioInternals, "__init__", changed)
    with blockstore.open(tmp_path / "store") as opened:
        yield opened


def test_concurrent_threads_read_their_own_writes(store: blockstore.Store) -> None:
    """The threads write small objects, and large ones that take several steps."""
    bucket = store.create_bucket(f"b-{uuid.uuid4().hex}")
    failures: list[BaseException] = []

    def work(name: str) -> None:
        try:
            for number in range(ROUNDS):
                value = f"{name} {number}".encode() * (20_000 if number % 10 == 0 else 1)
                bucket.put(f"{name}/{number}", value)
                assert bucket.get(f"{name}/{number}") == value
            assert len(bucket.read_many([f"{name}/{number}" for number in range(ROUNDS)])) == ROUNDS
        except BaseException as error:
            failures.append(error)

    threads = [threading.Thread(target=work, args=(f"t{number}",)) for number in range(N_THREADS)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert failures == []
    assert sum(1 for _ in bucket.list()) == N_THREADS * ROUNDS


class TooLate(Exception):
    pass


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")  # calls interrupted before they start
@pytest.mark.timeout(120, method="thread")  # the test takes SIGALRM, and a deadlock must fail it
def test_signal_handlers_may_raise_or_call_the_store(
    store: blockstore.Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A timer interrupts every other call: with an exception, or with a put of its own."""
    bucket = store.create_bucket(f"b-{uuid.uuid4().hex}")
    interrupts = calls = 0
    may_raise = is_busy = is_discarded = False

    def on_alarm(_: int, __: FrameType | None) -> None:
        nonlocal interrupts, calls, may_raise, is_busy
        if is_busy:
            return
        is_busy = True
        try:
            if calls < interrupts:
                calls += 1
                bucket.put("from a handler", str(calls).encode())
        finally:
            is_busy = False
        if may_raise:
            may_raise = False
            interrupts += 1
            raise TooLate

    def on_unraisable(unraisable) -> None:
        """Python discards what a handler raises inside a finalizer, so `write` continues without noticing."""
        nonlocal is_discarded
        is_discarded = is_discarded or isinstance(unraisable.exc_value, TooLate)

    monkeypatch.setattr(sys, "unraisablehook", on_unraisable)
    acknowledged = dict[str, bytes]()
    unsure = defaultdict[str, set[bytes]](set)
    n, until = 0, time.monotonic() + 2

    def should_continue() -> bool:
        now = time.monotonic()
        return now < until or (min(interrupts, calls) <= 20 and now < until + 60)  # the machine is busy

    def write() -> None:
        nonlocal n, may_raise, is_discarded
        may_raise, is_discarded = True, False
        while should_continue() and not is_discarded:
            assert may_raise or is_discarded, "the store swallowed the handler's exception"
            n += 1
            key, value = f"k{n % 20}", str(n).encode()
            unsure[key].add(value)
            bucket.put(key, value)
            acknowledged[key], unsure[key] = value, set()
            assert bucket.get(key) == value
        may_raise = False

    previous = signal.signal(signal.SIGALRM, on_alarm)
    signal.setitimer(signal.ITIMER_REAL, 0.001, 0.002)
    try:
        while should_continue():
            try:
                write()
            except TooLate:
                continue
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, previous)
    assert interrupts > 20
    assert calls > 20
    for key, value in acknowledged.items():
        assert bucket.get(key) in {value, *unsure[key]}


def test_interrupted_client_is_not_reused(store: blockstore.Store) -> None:
    """The client would count the call as in flight forever. An ordinary error leaves it usable."""
    clients: list[object] = []

    async def work(client: aio.Store, error: BaseException | None) -> None:
        clients.append(client)
        if error is not None:
            raise error

    bridge = store._bridge
    bridge.run(lambda client: work(client, None))
    with pytest.raises(NotFound):
        bridge.run(lambda client: work(client, NotFound("it")))
    with pytest.raises(KeyboardInterrupt):
        bridge.run(lambda client: work(client, KeyboardInterrupt()))
    bridge.run(lambda client: work(client, None))
    assert [client is clients[0] for client in clients] == [True, True, True, False]


def test_refusal_of_a_tree_keeps_the_client_but_a_handlers_oserror_does_not(store: blockstore.Store) -> None:
    async def fail(client: aio.Store, error: OSError) -> None:
        raise error

    async def identify(client: aio.Store) -> aio.Store:
        return client

    tree = store.create_file_tree(f"t{uuid.uuid4().hex}")
    first = store._bridge.run(identify)
    with pytest.raises(FileExistsError):
        tree.mkdir("/")
    with pytest.raises(FileNotFoundError) as refused:
        tree.stat("/missing")
    assert store._bridge.run(identify) is first
    with pytest.raises(FileNotFoundError):
        store._bridge.run(lambda client: fail(client, refused.value))
    assert store._bridge.run(identify) is not first
