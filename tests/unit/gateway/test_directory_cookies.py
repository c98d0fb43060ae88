"""Directory cookies: their assignment to names, the table that remembers them, and the order of a page."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from itertools import pairwise
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from blockstore.gateway.fuse import cookies
from blockstore.gateway.fuse.cookies_driver import FILE_NAME, CookieTable

NAMES = st.binary(min_size=1, max_size=4)


@given(st.binary(min_size=1, max_size=255), st.integers(0, 1000))
def test_cookie_is_a_valid_offset_and_is_not_reserved(name: bytes, attempt: int) -> None:
    assert cookies.FIRST_NAME_COOKIE <= cookies.hash_name(name, attempt) < (1 << 63) - 1


def test_cookies_do_not_change_between_releases() -> None:
    """Clients hold cookies across an upgrade of the mount."""
    assert cookies.hash_name(b"a") == 1_170_416_445_458_845_851


@given(st.lists(st.sets(NAMES, max_size=5), max_size=6))
def test_colliding_names_keep_distinct_cookies(pages: list[set[bytes]]) -> None:
    table: dict[int, bytes] = {}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cookies, "hash_name", lambda name, attempt: name[0] % 2 + attempt)
        for page in pages:
            rows = cookies.assign_cookies(sorted(page), table.get)
            assert [name for _, _, name in rows] == sorted(page)
            for cookie, _, name in rows:
                assert table.setdefault(cookie, name) == name
    assert len(set(table.values())) == len(table)


@given(st.sets(NAMES), st.sets(NAMES), st.sets(NAMES, max_size=4))
def test_pages_list_stored_and_deferred_names_once_and_in_order(
    stored: set[bytes], deferred: set[bytes], boundaries: set[bytes]
) -> None:
    listed = []
    for start, end in pairwise([b"", *sorted(boundaries), None]):
        page = {name: (name, False) for name in stored if start <= name and (end is None or name < end)}
        listed += cookies.merge_page(page, {name: (name, True) for name in deferred}, start, end)
    assert listed == [(name, name in deferred) for name in sorted(stored | deferred)]


def test_next_process_resolves_colliding_cookies(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cookies, "hash_name", lambda name, attempt: 100 + attempt)
    with closing(CookieTable(tmp_path)) as table:
        assigned = table.assign([b"a", b"b"]) + table.assign([b"c"])
    with closing(CookieTable(tmp_path)) as table:
        assert [table.read_name(cookie) for cookie in assigned] == [b"a", b"b", b"c"]
        assert table.assign([b"c", b"a"]) == [assigned[2], assigned[0]]


def test_other_users_cannot_read_the_names(tmp_path: Path) -> None:
    with closing(CookieTable(tmp_path)) as table:
        table.assign([b"a"])
        assert {path.stat().st_mode & 0o777 for path in tmp_path.iterdir()} == {0o600}


def test_table_forgets_the_least_recently_listed_names(tmp_path: Path) -> None:
    with closing(CookieTable(tmp_path, names_max=100)) as table:
        old, relisted = table.assign([b"old", b"relisted"])
        for page in range(500):
            table.assign([b"%d-%d" % (page, index) for index in range(20)] + [b"relisted"])
        assert (table.read_name(old), table.read_name(relisted)) == (None, b"relisted")
    assert (tmp_path / FILE_NAME).stat().st_size < 50_000


@pytest.mark.parametrize("damage", ["name = x'7a'", "name = 'text'", "attempt = -1", "attempt = NULL"])
def test_damaged_row_is_ignored(tmp_path: Path, damage: str) -> None:
    with closing(CookieTable(tmp_path)) as table:
        [cookie] = table.assign([b"a"])
        with closing(sqlite3.connect(tmp_path / FILE_NAME)) as database, database:
            database.execute(f"UPDATE cookies_v1 SET {damage}")
        assert table.read_name(cookie) is None
        assert table.assign([b"a"]) == [cookie]


@pytest.mark.parametrize("n_intact_bytes", [0, 4096])
def test_damaged_file_is_replaced(tmp_path: Path, n_intact_bytes: int) -> None:
    with closing(CookieTable(tmp_path)) as table:
        [cookie] = table.assign([b"a"])
    content = (tmp_path / FILE_NAME).read_bytes()
    (tmp_path / FILE_NAME).write_bytes(content[:n_intact_bytes].ljust(len(content), b"\xff"))
    for _ in range(2):
        with closing(CookieTable(tmp_path)) as table:
            assert table.assign([b"a"]) == [cookie]
            assert table.read_name(cookie) == b"a"
    with closing(CookieTable(tmp_path)) as table:
        assert table.read_name(cookie) == b"a"
