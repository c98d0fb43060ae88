"""The estimate of a node's load from a sample of its calls."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from blockstore.codec.messages import ListKeys, Ok, VolumeCall, VolumeInfo
from blockstore.daemon.load_history import INTERVAL_MAX, LoadHistory


def serve(history: LoadHistory, clock, op, role: str = "write") -> bool:
    """Serve a call as a node does, and return True if it was measured."""
    call = plain = SimpleNamespace(
        peer=SimpleNamespace(role=role), message=VolumeCall(1, 0, None, 0, op), payload=b"12", deadline=0.0,
        respond=lambda *_: None,
    )  # fmt: skip
    history.countdown -= 1
    if not history.countdown:
        call = history.measure(call)
    clock.time += 0.0001
    call.respond(Ok(), [b"123"])
    return call is not plain


@pytest.fixture
def clock():
    clock = SimpleNamespace(time=600.0)
    clock.now = clock.wall = lambda: clock.time
    return clock


@pytest.mark.parametrize("n_calls", [5, 100_000])
def test_few_samples_give_the_totals(clock, n_calls):
    history = LoadHistory(clock)
    n_measured = sum(serve(history, clock, ListKeys()) for _ in range(n_calls))
    [minute] = history.report()
    assert n_calls - min(INTERVAL_MAX, n_calls // 100) <= minute.n_requests <= n_calls
    assert (minute.received_bytes, minute.sent_bytes) == (2 * minute.n_requests, 3 * minute.n_requests)
    assert minute.seconds == pytest.approx(0.0001 * minute.n_requests)
    assert n_measured <= max(5, n_calls // 50)


def test_only_an_hour_of_clients_data_requests_is_kept(clock):
    history = LoadHistory(clock)
    assert not serve(history, clock, ListKeys(), "node")
    assert not serve(history, clock, VolumeInfo())
    for _ in range(100):
        clock.time += 60
        serve(history, clock, ListKeys())
    assert [each.minute for each in history.report()] == list(range(50, 111))
