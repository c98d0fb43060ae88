"""A CR at the end of a line of a `--files-from` list."""

from __future__ import annotations

import pytest

from blockstore.sync.name_list import parse_name_list


@pytest.mark.parametrize(
    ("content", "existing", "expected"),
    [
        (b"Icon\nIcon\r\n", {"Icon", "Icon\r"}, ["Icon", "Icon\r"]),
        (b"Icon\r\na\n", {"a", "Icon\r"}, ["Icon\r", "a"]),
        (b"a\nb\r\n", {"a", "b"}, ["a", "b"]),
        (b"a\r\nIcon\r\n", {"a", "Icon", "Icon\r"}, ["a", "Icon"]),
    ],
)
def test_trailing_carriage_return(content: bytes, existing: set[str], expected: list[str]) -> None:
    assert parse_name_list(content).resolve(existing.__contains__) == expected
