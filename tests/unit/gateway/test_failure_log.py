from __future__ import annotations

import errno
import logging
import socket
from types import SimpleNamespace

from blockstore.errors import Unavailable
from blockstore.gateway.fuse import protocol as p
from blockstore.gateway.fuse import system_log
from blockstore.gateway.fuse.cache.inodes import InodeCache
from blockstore.gateway.fuse.cache.nodes import FuseNodeTable
from blockstore.gateway.fuse.failure_log import LINES_MAX, WINDOW_SECONDS, FailureLog, with_errno


def test_repeated_failure_is_counted_and_hides_no_other_cause(caplog) -> None:
    now = 0
    failures = FailureLog(FuseNodeTable(SimpleNamespace(inode_cache=InodeCache())), lambda: now)

    def fail(code, cause) -> None:
        error = with_errno(code, cause)
        error.__cause__ = cause
        failures.record(p.FuseRequest(p.FuseOp.LOOKUP, 1, 1, 0, 0, 9, memoryview(b"")), error)

    fail(errno.ENOENT, Unavailable("self-explanatory"))
    for _ in range(LINES_MAX + 3):
        fail(errno.EIO, Unavailable("no\nowner"))
    assert (
        caplog.messages
        == [r"request_failed op=LOOKUP path='/' pid=9 error=EIO cause=Unavailable: no\nowner"] * LINES_MAX
    )
    fail(errno.EIO, ValueError("other"))
    assert "other" in caplog.messages[-1]
    now = WINDOW_SECONDS
    fail(errno.EIO, Unavailable("no owner"))
    assert " suppressed=3 " in caplog.messages[-1]


def test_system_log_tolerates_a_missing_or_stuck_daemon(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(system_log, "SOCKET_PATH", "log")
    handler = system_log.SystemLogHandler("mount")
    record = logging.makeLogRecord({"levelno": logging.ERROR, "msg": "lost \udcff", "process": 7})
    handler.emit(record)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as daemon:
        daemon.bind("log")
        for _ in range(1_000):
            handler.emit(record)
        assert daemon.recv(100) == rb"<27>mount[7]: lost \udcff"
