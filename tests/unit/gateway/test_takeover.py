"""The takeover log, and the decisions about restarts and interrupted lock changes."""

from __future__ import annotations

import math
import sys

import pytest

from blockstore.codec.files.takeover_file import (
    HEADER,
    FileLocksRecord,
    LossRecord,
    RequestRecord,
    decode_takeover_log,
    encode_record,
)
from blockstore.errors import Corrupt, InvalidRequest, NotFound, PermissionDenied, Unavailable, UnknownFormat
from blockstore.gateway.fuse.takeover.restarts import GIVE_UP_SECONDS, HOPELESS_ATTEMPTS, RestartPolicy
from blockstore.gateway.fuse.takeover.rules import choose_locks
from blockstore.gateway.fuse.takeover.state_dir import (
    GARBAGE_BYTES_MAX,
    LOG_NAME,
    TakeoverLog,
    read_records,
)
from blockstore.gateway.fuse.takeover.supervisor import find_installed_python
from blockstore.ids import MiB

FIRST, SECOND = LossRecord((1,)), LossRecord((2,))


def test_record_has_its_pinned_encoding() -> None:
    assert HEADER == b"BSTTAKEO\x01\0\0\0"
    assert encode_record(FIRST)[8:] == b"\x82\xa4type\xa4loss\xa3key\x91\x01"


def test_incomplete_last_record_is_ignored() -> None:
    start, last = HEADER + encode_record(FIRST), encode_record(SECOND)
    for length in range(len(last)):
        assert decode_takeover_log(start + last[:length]) == [FIRST]


def test_damaged_record_and_unknown_version_are_refused() -> None:
    with pytest.raises(Corrupt):
        decode_takeover_log(HEADER + encode_record(FIRST)[:-1] + b"\x02")
    with pytest.raises(UnknownFormat):
        decode_takeover_log(b"BSTTAKEO\x03\0\0\0")


def test_log_stays_small_and_keeps_its_records(tmp_path) -> None:
    records = TakeoverLog(tmp_path, [FIRST])
    for unique in range(20):
        records.put(RequestRecord((unique,), 16, 1, 0, 0, 0, bytes(MiB)))
        records.remove(RequestRecord, unique)
        assert (tmp_path / LOG_NAME).stat().st_size < GARBAGE_BYTES_MAX + 3 * MiB
        assert read_records(tmp_path) == [FIRST]
    records.put(SECOND)
    records.remove(LossRecord, *FIRST.key)
    assert read_records(tmp_path) == [SECOND]


@pytest.mark.parametrize(
    ("held", "proposed", "stored", "expected"),
    [
        ("a", "bc", "bc", "bc"),
        ("a", "bc", "a", "a"),
        ("a", "bc", "b", "bc"),  # c has expired
        ("a", "bc", "", "a"),
        ("ab", "a", "a", "a"),
        ("ab", "a", "ab", "ab"),
        ("a", "ab", "b", "ab"),
    ],
)
def test_stored_keys_decide_an_interrupted_lock_change(held, proposed, stored, expected) -> None:
    def locks(names: str) -> tuple[tuple[bytes, int, int, bool], ...]:
        return tuple((name.encode(), 0, 1, True) for name in names)

    record = FileLocksRecord((1, 2), locks(held), locks(proposed), 0, ())
    assert choose_locks(record, {name.encode() for name in stored}) == locks(expected)


def run_until_given_up(exit_code: int, served_seconds: float | None) -> tuple[int, float]:
    """Return the number of servers, which each run for a second, and the time until the policy gives up."""
    policy, now = RestartPolicy(0.0), 0.0
    for n_servers in range(1, 1_000):
        delay = policy.next_delay(now := now + 1, exit_code, served_seconds, is_unmounted=False)
        if delay is None:
            return n_servers, now
        now += delay
    return 1_000, now


@pytest.mark.parametrize("error", [Unavailable, InvalidRequest, PermissionDenied, UnknownFormat])
@pytest.mark.parametrize("served_seconds", [None, 0.5])
def test_failing_servers_are_retried_until_the_deadline(served_seconds, error) -> None:
    _, seconds = run_until_given_up(error.exit_code, served_seconds)
    assert seconds == pytest.approx(GIVE_UP_SECONDS, abs=3)


def test_retries_can_be_unlimited() -> None:
    policy = RestartPolicy(0.0, math.inf)
    assert policy.next_delay(1, -9, 0.5, is_unmounted=False) is not None
    assert (
        policy.next_delay(100 * GIVE_UP_SECONDS, Unavailable.exit_code, None, is_unmounted=False) is not None
    )


def test_deleted_tree_ends_the_retries_early() -> None:
    assert run_until_given_up(NotFound.exit_code, None)[0] == HOPELESS_ATTEMPTS


@pytest.mark.parametrize("exit_code", [0, -9])
def test_replacing_working_servers_never_ends_the_mount(exit_code) -> None:
    assert run_until_given_up(exit_code, 0.5)[0] == 1_000


def test_successor_runs_the_newest_build_of_the_package(tmp_path) -> None:
    for build in ("old", "new"):
        (tmp_path / "builds" / build / "bin").mkdir(parents=True)
        (tmp_path / "builds" / build / "bin/python").symlink_to(sys.executable)
    (tmp_path / "current").symlink_to("builds/new")
    assert find_installed_python(tmp_path / "builds/old") == str(tmp_path / "builds/new/bin/python")
    assert find_installed_python(tmp_path / "venv") == sys.executable
