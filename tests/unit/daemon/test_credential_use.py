"""The bounds of a node's record of accesses."""

from __future__ import annotations

from msgspec.structs import replace

from blockstore.codec.files.control_record import Transaction, encode_record
from blockstore.control.state.views import node_key
from blockstore.daemon import credential_use
from blockstore.daemon.credential_use import WINDOW_SECONDS, UseWindow, VolumeAccess, list_use_puts
from tests.unit.control.cluster_state import ControlStateHarness


def test_window_has_one_line_for_each_access():
    window, read = UseWindow(), VolumeAccess("ann", "10.0.0.7", "photos", False)
    accesses = [read, read._replace(is_change=True), read._replace(address="10.0.0.8")]
    assert len({window.format_line(access) for access in accesses} - {None}) == 3
    assert [window.format_line(access) for access in accesses] == [None] * 3


def test_one_client_cannot_hide_another(monkeypatch):
    monkeypatch.setattr(credential_use, "LINES_PER_SENDER_MAX", 3)
    window = UseWindow()
    forged = (VolumeAccess("ann", f"{number}\nx", "photos", False, "noisy") for number in range(100))
    lines = list(filter(None, map(window.format_line, forged)))
    assert [line.split()[0] for line in lines] == ["volume_access"] * 3 + ["volume_access_omitted"]
    assert all("'noisy'" in line and line.isprintable() for line in lines)
    assert window.format_line(VolumeAccess("ann", "10.0.0.7", "photos", False))


def test_last_use_is_written_once_per_window_and_only_at_level_9():
    cluster = ControlStateHarness(1)
    for level, n_puts in ((8, 0), (9, 1)):
        node = encode_record(replace(cluster.views.node(1), level=level))
        cluster.apply(Transaction(cluster.requests.next(), (), ((node_key(1), node),)))
        puts = list_use_puts(cluster.views, {"ann": 10_000.0})
        assert len(puts) == n_puts
    cluster.apply(Transaction(cluster.requests.next(), (), tuple(puts)))
    assert not list_use_puts(cluster.views, {"ann": 10_000.0 + WINDOW_SECONDS - 1})
    assert list_use_puts(cluster.views, {"ann": 10_000.0 + WINDOW_SECONDS})
    assert list_use_puts(cluster.views, {"ann": 10.0})  # The stored time came from a clock that was ahead.
