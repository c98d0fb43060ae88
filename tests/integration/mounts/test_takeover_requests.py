"""How a successor treats the requests that a dead server left unanswered."""

from __future__ import annotations

import errno
import os
import signal
from pathlib import Path

import pytest

from blockstore.gateway.fuse.protocol import FuseOp
from blockstore.ids import MiB
from tests.support.mounts.exported import errno_of
from tests.support.mounts.takeover import (
    NEW,
    Scene,
    begin,
    held,
    is_in_progress,
)
from tests.support.waiting import wait_until

__all__ = ["begin", "held"]


@pytest.mark.parametrize("moment", ["read", "after"])
@pytest.mark.parametrize("op", ["MKDIR", "RENAME", "UNLINK", "LINK", "CREATE", "WRITE"])
def test_request_is_never_applied_twice(begin, moment, op) -> None:
    """A request that was only read is repeated. One that may have been applied fails with EIO."""
    held = begin(fault=f"{moment}:{op}")
    held.tree.write("a", b"")
    a, b = held.path / "a", held.path / "b"
    call, *arguments = {
        "MKDIR": (os.mkdir, b),
        "RENAME": (os.rename, a, b),
        "UNLINK": (os.unlink, a),
        "LINK": (os.link, a, b),
        "CREATE": (held.open, "b", NEW | os.O_EXCL),
        "WRITE": (os.write, held.open("a", os.O_WRONLY | os.O_APPEND | os.O_SYNC), b"once"),
    }[op]
    assert held.call_across_crash(call, *arguments) == (0 if moment == "read" else errno.EIO)
    expected = {"RENAME": ["b"], "UNLINK": [], "WRITE": ["a"]}.get(op, ["a", "b"])
    assert sorted(path.name for path in held.path.iterdir()) == expected
    assert op != "WRITE" or held.stored("a") == b"once"


@pytest.mark.parametrize("op", ["LOOKUP", "OPEN", "READ", "CREATE", "FSYNC"])
def test_repeatable_request_succeeds(begin, op) -> None:
    held = begin(fault=f"after:{op}")
    held.tree.write("a", b"content")

    def copy() -> None:
        target = held.open("b")
        os.write(target, (held.path / "a").read_bytes())
        os.fsync(target)

    assert held.call_across_crash(copy) == 0
    assert held.stored("b") == b"content"


def test_answered_request_is_not_repeated(begin) -> None:
    held = begin(fault="replied:SETATTR")
    held.tree.write("a", b"old")
    os.truncate(held.path / "a", 0)
    held.wait()
    held.tree.write("a", b"new")
    held.start()
    held.hand_over()
    assert held.stored("a") == b"new"


def test_server_can_die_while_the_kernel_blocks_its_invalidation(begin) -> None:
    """The invalidation waits for a page that is locked until the successor answers its READ."""
    held = begin(fault="slow_read")
    held.tree.write("a", bytes(3 * MiB))
    reading = held.pool.submit(os.pread, held.open("a", os.O_RDONLY), 4096, 2 * MiB)
    wait_until(lambda: is_in_progress(held, FuseOp.READ))
    held.tree.truncate("a", 4 * MiB)
    children = Path(f"/proc/{held.pid}/task/{held.pid}/children")
    wait_until(
        lambda: any(") D " in Path(f"/proc/{pid}/stat").read_text() for pid in children.read_text().split())
    )
    held.crash()
    assert reading.result(60) == bytes(4096)


def test_death_during_init_is_survived(store, store_path, tmp_path) -> None:
    held = Scene(store, store_path, tmp_path)
    try:
        held.start("read:INIT")
        assert held.call_across_crash(os.listdir, held.path) == 0
    finally:
        held.close()


def test_creation_that_two_crashes_interrupt_fails_as_stale(begin) -> None:
    """The kernel repeats an `open` only once."""
    held = begin("--alone", fault="after:CREATE")  # The creation is deferred, so each crash loses it.
    opening = held.pool.submit(errno_of, held.open, "a")
    for fault in ("after:CREATE", ""):
        assert held.wait() == -signal.SIGKILL
        held.start(fault)
    assert opening.result() == errno.ESTALE
    assert held.close_file(held.open("a")) == 0
