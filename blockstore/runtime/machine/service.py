"""Running nodes and gateways as services: logging, descriptor limits and systemd notifications."""

from __future__ import annotations

import logging
import os
import resource
import socket
import sys
from contextlib import suppress

from blockstore.errors import InvalidRequest
from blockstore.portability import DESCRIPTORS_MAX

DESCRIPTOR_LIMIT = 16_384
NOTIFY_SECONDS = 1.0
_PRIORITIES = ((logging.ERROR, 3), (logging.WARNING, 4), (logging.INFO, 6))


def configure_logging(level: str = "INFO") -> None:
    """Configure logging to stderr at `level`, unless `BLOCKSTORE_LOG` overrides it."""
    level = os.environ.get("BLOCKSTORE_LOG") or level
    if level.strip().upper() not in logging.getLevelNamesMapping():
        raise InvalidRequest(
            f"BLOCKSTORE_LOG is {level!r}, which is not a log level. Use DEBUG, INFO, WARNING or ERROR."
        )
    handler = logging.StreamHandler(sys.stderr)
    if _is_journal():
        handler.setFormatter(_JournalFormatter("%(name)s %(message)s"))
    logging.basicConfig(
        level=level.strip().upper(),
        handlers=[handler],
        format="%(asctime)s %(levelname)s %(name)s %(message)s",
    )


def raise_descriptor_limit() -> None:
    """Raise the soft limit on open files. A node with many disks and clients exceeds the usual 1,024."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    limit = DESCRIPTOR_LIMIT if hard == resource.RLIM_INFINITY else min(DESCRIPTOR_LIMIT, hard)
    if soft < (limit := min(limit, DESCRIPTORS_MAX)):
        resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))


def notify_systemd(*states: str) -> None:
    """Send states such as `READY=1` or `WATCHDOG=1` to systemd, as sd_notify(3) does.

    Nothing is sent unless `NOTIFY_SOCKET` is set, and errors are ignored.
    """
    socket_path = os.environ.get("NOTIFY_SOCKET", "")
    if not socket_path:
        return
    with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.settimeout(NOTIFY_SECONDS)
        manager.sendto(
            "\n".join(states).encode(), f"\0{socket_path[1:]}" if socket_path.startswith("@") else socket_path
        )


def watchdog_seconds() -> float:
    """Return the interval for `WATCHDOG=1`: a third of the unit's `WatchdogSec`, or 0 if disabled."""
    limit, pid = os.environ.get("WATCHDOG_USEC", ""), str(os.getpid())
    return int(limit) / 3e6 if limit.isdecimal() and os.environ.get("WATCHDOG_PID", pid) == pid else 0.0


def _is_journal() -> bool:
    """Return True if stderr is the systemd journal. Redirected children inherit `JOURNAL_STREAM` too."""
    with suppress(OSError, ValueError):
        stat_result = os.fstat(sys.stderr.fileno())
        return os.environ.get("JOURNAL_STREAM") == f"{stat_result.st_dev}:{stat_result.st_ino}"
    return False


class _JournalFormatter(logging.Formatter):
    """A formatter that prefixes each line with its priority for the systemd journal (sd-daemon(3))."""

    def format(self, record: logging.LogRecord) -> str:
        """Format a record with its syslog priority at the start of every line."""
        priority = next((number for level, number in _PRIORITIES if record.levelno >= level), 7)
        return "\n".join(f"<{priority}>{line}" for line in super().format(record).splitlines())
