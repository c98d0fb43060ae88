"""What a server does with the records of another connection, server or tree."""

from __future__ import annotations

import errno
import os
import signal

import pytest

from blockstore.errors import InvalidRequest, NotFound, Unavailable
from blockstore.gateway.fuse.takeover.state_dir import LOG_NAME
from tests.support.mounts.exported import HeldMount, errno_of
from tests.support.mounts.takeover import (
    begin,
    held,
)

__all__ = ["begin", "held"]


@pytest.mark.usefixtures("long_leases")
def test_records_of_an_earlier_connection_only_release_its_locks(begin, store_path) -> None:
    old = begin("--alone")
    os.write(old.open("a"), b"lost")
    old.close()
    new = HeldMount(store_path, old.name, old.path.parent, "--alone")
    try:
        new.start("nfsd=0")
        with open(new.path / "a", "ab") as file:
            assert errno_of(os.fsync, file) == 0
    finally:
        new.close()


def test_new_mount_under_a_running_nfs_server_reports_earlier_losses(held, store_path) -> None:
    """The server's write verifier is unchanged, so a client's COMMIT must fail if its writes were lost."""
    for name in ("marked", "buffered", "stored"):
        (held.path / name).write_bytes(b"old")
    os.write(held.open("marked"), b"lost")
    held.crash()
    os.write(held.open("buffered"), b"lost")
    held.close()
    new = HeldMount(store_path, held.name, held.path.parent)
    try:
        new.start("nfsd=8")
        for name, code in (("marked", errno.EIO), ("buffered", errno.EIO), ("stored", 0)):
            with open(new.path / name, "ab") as file:
                assert [errno_of(os.fsync, file) for _ in range(2)] == [code, 0]
    finally:
        new.close()


def test_records_of_another_connection_are_refused(begin) -> None:
    held, other = begin(), begin()
    held.end(signal.SIGKILL)
    (other.state / LOG_NAME).replace(held.state / LOG_NAME)
    assert held.try_start() == InvalidRequest.exit_code


def test_second_server_is_refused(held) -> None:
    first = held.pid
    assert held.try_start() == Unavailable.exit_code
    held.pid = first
    assert list(held.path.iterdir()) == []


def test_new_tree_of_the_same_name_is_not_served(held, store) -> None:
    held.end(signal.SIGKILL)
    store.delete_file_tree(held.name)
    store.create_file_tree(held.name)
    assert held.try_start() == NotFound.exit_code
