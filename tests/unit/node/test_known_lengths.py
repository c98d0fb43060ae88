"""What a disk can vouch for in a takeover: known lengths, acknowledged appends and copies of a tail."""

from __future__ import annotations

import pytest

from blockstore.config import JOURNAL_BATCHES_IN_FLIGHT, PIECE_BYTES
from tests.unit.node.disks import DiskHarness, bytes_for
from tests.unit.node.test_rebuild import DATA, HALF, A, RebuildHarness


def test_length_is_known_only_until_a_restart(harness: DiskHarness) -> None:
    harness.appended(A, 0, b"first")
    assert harness.state(A).is_known is True
    harness.restart()
    assert harness.state(A).is_known is False
    harness.appended(A, 5, b"a late append proves nothing about the ones after it")
    assert harness.state(A).is_known is False


@pytest.mark.parametrize("n_bytes", [100, 3 * PIECE_BYTES + 1])
def test_all_but_the_appends_in_flight_count_as_acknowledged(harness: DiskHarness, n_bytes: int) -> None:
    for n_before in range(JOURNAL_BATCHES_IN_FLIGHT + 2):
        harness.appended(A, n_before * n_bytes, bytes_for(n_before, n_bytes))
        assert harness.state(A).acknowledged == max(0, n_before + 1 - JOURNAL_BATCHES_IN_FLIGHT) * n_bytes
    harness.restart()
    assert harness.state(A).acknowledged == 2 * n_bytes


@pytest.mark.parametrize("is_complete", [False, True])
def test_interrupted_atomic_copy_is_recovered_as_empty(harness: DiskHarness, is_complete: bool) -> None:
    rebuilder = RebuildHarness(harness)
    fragment = rebuilder.begun()
    fragment.is_atomic = True
    rebuilder.append(fragment, DATA[:HALF])
    rebuilder.append(fragment, DATA[HALF:])
    if is_complete:
        assert rebuilder.end(fragment) is None
    harness.restart()
    assert harness.state(A).length == (len(DATA) if is_complete else 0)
    if not is_complete:
        rebuilder.make()
    assert harness.read(A, 0, len(DATA)) == DATA
