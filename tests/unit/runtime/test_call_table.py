"""What a connection's traffic proves about the progress of its calls."""

import math

import pytest

from blockstore.config import OPERATION_SECONDS
from blockstore.runtime.deadlines import Attempt, SoftDeadline, deadline_after, timeout_until
from blockstore.runtime.interfaces import Pulse
from blockstore.runtime.net.call_table import CALL_IDS, CallTable

NEVER = math.inf


def expires_at(attempt, *, pulse=None, answered=0, arriving=0, call_id=5, silent_from=NEVER, sends=False):
    """Return when the call expires if every quarter of a second brings the same traffic."""
    table = CallTable()
    table.pending[call_id] = (print, attempt, b"", 0)
    table.last_answered_id = answered
    for tick in range(1, 2_000):
        now = tick / 4
        if pulse and now <= silent_from:
            table.on_pulse(pulse, now)
        table.on_traffic(now, min(now, silent_from), now if sends else -math.inf, arriving)
        if table.take_expired(now):
            return now
    return NEVER


def patient(deadline=None):
    return Attempt(0.0, SoftDeadline(0.0) if deadline is None else deadline, 1.5, 10.0)


@pytest.mark.parametrize(("call_id", "later"), [(5, 9), (CALL_IDS - 1, 3)])
def test_held_call_expires_on_a_busy_connection(call_id, later):
    attempt, pulse = patient(), Pulse(0.25, later, True, [later])
    assert expires_at(attempt, pulse=pulse, answered=later, arriving=later, call_id=call_id, sends=True) == 10
    assert float(attempt.deadline) == OPERATION_SECONDS


@pytest.mark.parametrize(
    "traffic",
    [
        {"pulse": Pulse(0.25, 4, True)},
        {"pulse": Pulse(0.25, 5, False, [5])},
        {"answered": 3, "arriving": 4},
        {"answered": 9, "arriving": 5},
        {"silent_from": 0, "sends": True},
    ],
    ids=["upload", "work", "earlier responses", "own response", "upload before the first pulse"],
)
def test_progress_extends_all_but_a_fixed_deadline(traffic):
    assert expires_at(patient(), **traffic) == NEVER
    assert expires_at(patient(deadline_after(0.0, 30.0)), **traffic) == 30


def test_request_that_never_arrives_expires_despite_pulses():
    assert expires_at(patient(), pulse=Pulse(0.25, 4, False, [4])) == 10


def test_silence_is_tolerated_in_proportion_to_the_progress():
    assert [expires_at(patient(), arriving=5, silent_from=at) for at in (0, 1, 100)] == [1.5, 4, 110]


def test_call_is_not_repeated_behind_itself_during_a_pause():
    attempt = patient()
    attempt.is_only_route = True
    assert expires_at(attempt, silent_from=0) == 10


def test_failed_attempts_use_up_a_soft_deadline():
    deadline, now = deadline_after(0.0, OPERATION_SECONDS), 0.0
    for _ in range(30):
        assert now < float(deadline)
        for _ in range(2):  # Concurrent calls stop the clock only once.
            Attempt(now, deadline_after(now, timeout_until(deadline, now))).on_moved(now + 60)
        now += 61
    assert now == float(deadline)
