"""Behavior on macOS that its emulation does not reach."""

import stat
from unittest.mock import MagicMock, Mock

import pytest

from blockstore.portability import is_disk
from blockstore.runtime.loop import inline_loop
from blockstore.sync import file_permissions


def test_inline_loop_drops_kqueue_events_that_nobody_awaits(monkeypatch):
    monkeypatch.setattr(inline_loop, "IS_MACOS", True)
    events = [Mock(ident=fd, filter=-1) for fd in (3, 4, 5)]
    manager = Mock(get_events=lambda _: events, _force_wakeup_fd=3, _registered={(4, -1): "task"})
    assert inline_loop._UnlockingIoManager(manager, MagicMock(_lock=Mock())).get_events(0) == events[:2]


def test_raw_disk_counts_as_a_disk():
    assert [is_disk(path, stat.S_IFCHR) for path in ("/dev/rdisk4", "/dev/null")] == [True, False]


def test_replacement_must_inherit_acl_entries_in_their_order(monkeypatch):
    file, folder = (
        [f"user:UUID:guest:201:{kind},{flag}:read" for kind in ("deny", "allow")]
        for flag in ("inherited", "file_inherit")
    )
    monkeypatch.setattr(
        file_permissions, "read_macos_acl", Mock(side_effect=[file, folder, file, folder[::-1]])
    )
    file_permissions.check_replaceable("file")
    with pytest.raises(OSError, match="would lose"):
        file_permissions.check_replaceable("file")
