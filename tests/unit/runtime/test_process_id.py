"""A forked child has its own process ID."""

from __future__ import annotations

import os

from blockstore.runtime.machine.process_id import process_id


def test_forked_child_has_its_own_id() -> None:
    assert process_id() == os.getpid()
    child = os.fork()
    if not child:
        os._exit(0 if process_id() == os.getpid() else 1)
    assert os.waitpid(child, 0) == (child, 0)
