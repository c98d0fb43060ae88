"""Keeping an embedded node's routine warnings out of the standard error of its host program.

Python prints every warning of a program that has not configured logging. A `NullHandler` would also hide
that data is at risk, so this handler takes over that fallback and filters it. Configured handlers still
receive every record.
"""

from __future__ import annotations

import logging
import threading

_NODE_LOGGERS = tuple(
    f"blockstore.{name}"
    for name in ("audit", "consensus", "control", "daemon", "lanes", "node", "runtime", "volume")
)

DATA_AT_RISK = frozenset({
    "backup_ended", "backup_schedule_invalid", "control_copy_damaged", "control_lost", "disk_event",
    "disk_missing", "disk_replaced", "first_directory_recovered", "journal_tail_not_copied",
    "journal_tail_unconfirmed", "journal_tail_unreadable", "mirror_job_ended", "raft_disk_full",
    "raft_log_untrusted", "scheduled_snapshot_failed", "snapshot_schedule_invalid", "writes_lost",
    "key_slots_differ",
})  # fmt: skip
"""The events, named by the first word of a warning, that report damage or a protection that has failed."""


class _FallbackHandler(logging.Handler):
    """Passes the important records that no other handler receives to Python's handler of last resort."""

    def emit(self, record: logging.LogRecord) -> None:
        if logging.lastResort is not None and _is_important(record) and self._is_only_handler(record.name):
            logging.lastResort.handle(record)

    def _is_only_handler(self, name: str) -> bool:
        logger: logging.Logger | None = logging.getLogger(name)
        while logger is not None:
            if any(handler is not self for handler in logger.handlers):
                return False
            logger = logger.parent if logger.propagate else None
        return True


def describe_disk_event(*, is_disk_gone: bool) -> dict[str, bool]:
    """Return the `extra` of a disk event's record, which may reach its handlers only during the exit.

    An exit handler deletes a `TemporaryDirectory` before the store closes, which deserves no warning. Writes
    still fail with an error.
    """
    is_exiting = is_disk_gone and all(each.daemon or not each.is_alive() for each in threading.enumerate())
    return {"is_cleanup_at_exit": is_exiting}


def _is_important(record: logging.LogRecord) -> bool:
    if getattr(record, "is_cleanup_at_exit", False):
        return False
    return (
        record.levelno >= logging.ERROR
        or not record.name.startswith(_NODE_LOGGERS)
        or str(record.msg).partition(" ")[0] in DATA_AT_RISK
    )


_HANDLER = _FallbackHandler(logging.WARNING)


def silence_routine_warnings() -> None:
    """Install the handler. Repeated calls have no effect."""
    logging.getLogger("blockstore").addHandler(_HANDLER)
