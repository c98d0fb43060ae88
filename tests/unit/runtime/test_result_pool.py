"""Large responses become results without a copy, and a result never changes afterwards."""

from __future__ import annotations

import random

import pytest

from blockstore.config import FRAME_PAYLOAD_BYTES_MAX
from blockstore.runtime.disk.buffer_address import address_of
from blockstore.runtime.interfaces import Payload
from blockstore.runtime.net import result_pool
from blockstore.runtime.net.result_pool import RESULT_BYTES_MIN, ResultPool


def receive(pool: ResultPool, data: bytes) -> Payload:
    payload = pool.take(len(data))
    payload.view[:] = data
    return payload


def is_copied(payload: Payload) -> bool:
    received_at = address_of(payload.view)
    return address_of(memoryview(payload.take_bytes())) != received_at


@pytest.mark.parametrize("length", [1, RESULT_BYTES_MIN - 1, RESULT_BYTES_MIN + 1, FRAME_PAYLOAD_BYTES_MAX])
def test_results_survive_later_payloads(length: int) -> None:
    pool = ResultPool()
    values = [random.Random(seed).randbytes(length) for seed in range(3)]
    results = [receive(pool, value).take_bytes() for value in values]
    receive(pool, bytes(length)).release()
    assert results == values
    assert {type(result) for result in results} == {bytes}


def test_payload_is_expected_to_be_used_like_the_previous_one() -> None:
    pool = ResultPool()
    assert [is_copied(pool.take(RESULT_BYTES_MIN)) for _ in range(3)] == [True, False, False]
    pool.take(RESULT_BYTES_MIN).release()
    assert [is_copied(pool.take(RESULT_BYTES_MIN)) for _ in range(2)] == [True, False]


@pytest.mark.parametrize("is_kept", [False, True])
def test_concurrent_results_need_kept_memory(is_kept: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(result_pool, "is_freed_memory_kept", lambda: is_kept)
    pool = ResultPool()
    pool.take(RESULT_BYTES_MIN).take_bytes()
    payloads = [pool.take(RESULT_BYTES_MIN) for _ in range(2)]
    assert [is_copied(payload) for payload in payloads] == [False, not is_kept]


def test_view_keeps_its_memory_alive() -> None:
    pool = ResultPool()
    pool.take(RESULT_BYTES_MIN).take_bytes()
    data = random.Random(1).randbytes(RESULT_BYTES_MIN)
    view = receive(pool, data).view[1:]
    others = [bytes(RESULT_BYTES_MIN) for _ in range(4)]
    assert view == data[1:]
    assert not any(others[0])
