"""The marks of files that have lost writes."""

from __future__ import annotations

from blockstore.gateway.fuse.incomplete_files import IncompleteFiles, LossMark


def test_oldest_marks_are_forgotten() -> None:
    files = IncompleteFiles(marks_max=2)
    for ino in (1, 2, 1, 3):
        files.add(ino, LossMark(b"e%d" % ino, is_missing=True))
    assert list(files.marks) == [1, 3]
    assert files.missing == {b"e1": 1, b"e3": 3}


def test_second_loss_keeps_the_first() -> None:
    files = IncompleteFiles()
    files.add(1, LossMark(b"e", 0, 10))
    files.add(1, LossMark(b"e", 20, 30, is_reported=True))
    files.note_overwrite(1, 20, 30)
    files.note_overwrite(1, 0, 10)
    assert not files.marks[1].is_reported
    files.note_overwrite(1, 10, 30)
    assert not files.marks


def test_loss_of_unknown_range_ends_only_with_an_empty_file() -> None:
    files = IncompleteFiles()
    files.add(1, LossMark(b"e"))
    files.note_overwrite(1, 0, 10)
    files.note_truncation(1, 10)
    files.note_overwrite(1, 0, 10)
    assert 1 in files.marks
    files.note_truncation(1, 0)
    assert not files.marks
