"""The access log with slow, full, shared and rotated destinations."""

from __future__ import annotations

import errno
import json
import os
import re
import stat
import subprocess
import sys
import threading
from contextlib import closing

import pytest

from blockstore.errors import InvalidRequest
from blockstore.runtime.http import access_log
from blockstore.runtime.http.access_log import AccessLog, LogDestination
from blockstore.runtime.http.request_record import LoggedRequest
from tests.support.s3.access_log import read_log
from tests.support.waiting import LIMIT_SECONDS, NEVER_SECONDS, wait_until

WORKERS = """
import os
from blockstore.runtime.http.access_log import AccessLog, LogDestination
from blockstore.runtime.http.request_record import LoggedRequest

destination = LogDestination(None)
for letter in "abc":
    if not os.fork():
        log = AccessLog(destination)
        for _ in range(20):
            log.add("s3", LoggedRequest(name=letter * 100_000))
        log.stop()
        os._exit(0)
for _ in "abc":
    os.wait()
"""


@pytest.fixture
def path(tmp_path):
    return tmp_path / "access.log"


def count_reported(caplog) -> int:
    return sum(map(int, re.findall(r"access_log_lines_dropped count=(\d+)", caplog.text)))


def test_stop_writes_the_queued_lines(path, monkeypatch):
    monkeypatch.setattr(access_log, "BATCH_SECONDS", NEVER_SECONDS)
    with closing(LogDestination(path)) as destination:
        log = AccessLog(destination)
        for number in range(1_000):
            log.add("s3", LoggedRequest(bytes_in=number))
        log.stop()
    assert [line["bytes_in"] for line in read_log(path)] == list(range(1_000))


def test_file_is_private_and_follows_a_rotation(path):
    path.write_bytes(b"torn")
    path.chmod(0o644)
    with closing(LogDestination(path)) as destination:
        destination.write(b"1\n")
        rotated = path.rename(path.with_suffix(".1"))
        destination.write(b"2\n")
        os.truncate(path, 0)
        destination.write(b"3\n")
    assert (rotated.read_bytes(), path.read_bytes()) == (b"torn\n1\n", b"3\n")
    assert {stat.S_IMODE(file.stat().st_mode) for file in (path, rotated)} == {0o600}


def test_unusable_file_is_refused_at_the_start(path, monkeypatch):
    with pytest.raises(InvalidRequest):
        LogDestination(path / "missing")
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    with pytest.raises(InvalidRequest):
        LogDestination(path)


def test_stalled_destination_drops_and_counts_lines(path, monkeypatch, caplog):
    monkeypatch.setattr(access_log, "QUEUE_BYTES_MAX", 100_000)
    monkeypatch.setattr(access_log, "STOP_SECONDS", LIMIT_SECONDS)
    os.mkfifo(path)
    with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
        with closing(LogDestination(path)) as destination:
            log = AccessLog(destination)
            for _ in range(5_000):
                log.add("s3", LoggedRequest())
            wait_until(lambda: count_reported(caplog), "a report while the destination is stalled")
            os.set_blocking(reader.fileno(), True)
            received = []
            reading = threading.Thread(target=lambda: received.extend(map(json.loads, reader)))
            reading.start()
            log.stop()
        reading.join()
    n_dropped = sum(line.get("dropped", 0) for line in received)
    assert 0 < n_dropped == count_reported(caplog) == 5_000 - sum("service" in line for line in received)


def test_stop_gives_up_on_a_stalled_destination(path, monkeypatch, caplog):
    monkeypatch.setattr(access_log, "STOP_SECONDS", 0.0)
    is_released = threading.Event()
    with closing(LogDestination(path)) as destination:
        monkeypatch.setattr(destination, "write", lambda lines: is_released.wait() and (len(lines), ""))
        log = AccessLog(destination)
        log.add("s3", LoggedRequest())
        log.stop()
        wait_until(lambda: count_reported(caplog) == 1, "the report")
        is_released.set()


def test_log_continues_after_a_full_disk(path, monkeypatch, caplog):
    free_bytes, write = 10, os.write

    def write_to_small_disk(fd, data):
        nonlocal free_bytes
        if not os.path.samestat(os.fstat(fd), path.stat()):
            return write(fd, data)
        if not free_bytes:
            raise OSError(errno.ENOSPC, "full")
        free_bytes -= (n_written := write(fd, data[:free_bytes]))
        return n_written

    with closing(LogDestination(path)) as destination:
        monkeypatch.setattr(os, "write", write_to_small_disk)
        log = AccessLog(destination)
        log.add("s3", LoggedRequest(name="lost"))
        wait_until(lambda: count_reported(caplog) == 1, "the report")
        free_bytes = 10_000
        log.add("s3", LoggedRequest(name="written"))
        log.stop()
    _, *lines = path.read_text().splitlines()
    assert {line.get("name") or line["dropped"] for line in map(json.loads, lines)} == {"written", 1}


def test_workers_do_not_interleave_long_lines_in_a_pipe():
    output = subprocess.run([sys.executable, "-c", WORKERS], capture_output=True, check=True).stdout
    names = sorted(json.loads(line)["name"] for line in output.splitlines())
    assert names == [letter * 100_000 for letter in "abc" for _ in range(20)]
