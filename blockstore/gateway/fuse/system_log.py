"""Logging to the local syslog socket (RFC 3164), for processes without standard error.

Unlike the standard library's handler, this one never blocks: the log daemon may be waiting for this process.
"""

from __future__ import annotations

import logging
import socket
import syslog
from contextlib import suppress

SOCKET_PATH = "/dev/log"


class SystemLogHandler(logging.Handler):
    def __init__(self, program: str) -> None:
        super().__init__(logging.WARNING)
        self._program = program

    def emit(self, record: logging.LogRecord) -> None:
        """Send the record, or drop it if no log daemon takes it."""
        priority = syslog.LOG_DAEMON | (
            syslog.LOG_ERR if record.levelno >= logging.ERROR else syslog.LOG_WARNING
        )
        line = f"<{priority}>{self._program}[{record.process}]: {self.format(record)}"
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as channel:
            channel.sendto(line.encode(errors="backslashreplace"), socket.MSG_DONTWAIT, SOCKET_PATH)
