"""The history of a path across snapshots."""

from __future__ import annotations

import pytest


def test_log_shows_creation_change_and_deletion(tree) -> None:
    tree.snapshot("empty")
    tree.write("/f", b"1")
    for name in ("a", "b"):
        tree.snapshot(name)
    tree.write("/f", b"22")
    tree.write("/other", b"")
    tree.snapshot("c")
    tree.unlink("/f")
    tree.snapshot("d")

    def seen(path):
        return [
            (
                version.stat and version.stat.st_size,
                version.is_current,
                version.n_snapshots,
                version.first_snapshot,
                version.last_snapshot,
            )
            for version in tree.log(path)
        ]

    assert seen("/f") == [
        (None, True, 1, "d", "d"),
        (2, False, 1, "c", "c"),
        (1, False, 2, "a", "b"),
    ]
    tree.write("/f", b"1")  # A new file with the same content as the first.
    assert seen("/f")[:2] == [(1, True, 0, "", ""), (None, False, 1, "d", "d")]
    assert [version.first_taken for version in tree.log("/f")][1:] == [
        next(snapshot._record.created for snapshot in tree.snapshots() if snapshot.snapshot_name == name)
        for name in ("d", "c", "a")
    ]
    assert seen("/") == [
        (2, True, 0, "", ""),
        (1, False, 1, "d", "d"),
        (2, False, 1, "c", "c"),
        *seen("/")[3:],
    ]
    with pytest.raises(FileNotFoundError):
        tree.log("/never")
