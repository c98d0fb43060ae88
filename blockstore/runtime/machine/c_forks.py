"""The refusal of embedded stores on either side of a fork in C, which runs no Python hooks.

An embedded store has threads. The child of such a fork takes them for alive, and keeps the locks that they
held, so it can neither run a node nor stand by to take one over. If one of them held the interpreter's lock,
the child never runs Python again. uWSGI forks in that way, so its master must not even open the store.
"""

from __future__ import annotations

import os
import sys

from blockstore.errors import InvalidRequest
from blockstore.runtime.machine.fork_safety import close_inherited
from blockstore.runtime.machine.process_id import process_id

_host: int | None = None
"""The process whose threads the interpreter knows, once an embedded store has been opened."""


def claim_threads() -> None:
    """Record that this process is about to start the threads of an embedded store.

    Raises:
        InvalidRequest: A fork in C has separated this process from such threads, or is going to.
    """
    global _host
    if _host not in (None, process_id()):
        close_inherited()
        raise _describe_refusal("this process was forked, without Python's fork hooks, after one was opened")
    if _will_uwsgi_fork():
        raise _describe_refusal("uWSGI is going to fork this process without Python's fork hooks")
    _host = process_id()


def _will_uwsgi_fork() -> bool:
    uwsgi = sys.modules.get("uwsgi")  # The server provides this module.
    if uwsgi is None or not hasattr(uwsgi, "masterpid"):
        return False
    if "py-call-uwsgi-fork-hooks" in uwsgi.opt:  # It then forks as Python does.
        return False
    if master := uwsgi.masterpid():
        return bool(master == process_id())
    return bool(uwsgi.worker_id() == 0 and uwsgi.numproc > 1)


def _describe_refusal(cause: str) -> InvalidRequest:
    error = InvalidRequest(
        f"Cannot use an embedded store, because {cause}. Start uWSGI with --lazy-apps and --enable-threads, "
        "or open the store only after the fork."
    )
    error.next_step = "A connection to a cluster (blockstore.connect) works across any fork."
    return error


def _adopt_after_fork() -> None:
    global _host
    if _host is not None:
        _host = process_id()


os.register_at_fork(after_in_child=_adopt_after_fork)
