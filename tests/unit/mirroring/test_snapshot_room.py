"""What a mirror with too many snapshots still copies."""

from __future__ import annotations

import pytest

from blockstore.codec.messages import SnapshotRecord
from blockstore.errors import InvalidRequest
from blockstore.mirroring.copying.snapshots import COPIES_MAX, fit_names


def test_full_mirror_does_not_pass_a_named_snapshot():
    names = [SnapshotRecord("first", 7, 1.0), SnapshotRecord("second", 7, 1.0)]
    assert fit_names(names[0], names, COPIES_MAX - 2) == names
    with pytest.raises(InvalidRequest):
        fit_names(names[0], names, COPIES_MAX - 1)


def test_full_mirror_copies_unnamed_states_into_reserved_slots():
    own, hourly = (
        SnapshotRecord("mirror-0123456789ab", 7, 1.0),
        SnapshotRecord("hourly", 8, 2.0, scheduled=True),
    )
    assert fit_names(own, [own, hourly], COPIES_MAX) == [own]
    assert [record.name for record in fit_names(hourly, [own, hourly], COPIES_MAX)] == ["mirror-last-8"]
