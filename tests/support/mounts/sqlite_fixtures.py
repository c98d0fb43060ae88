"""Fixtures and statements for tests of SQLite databases in mounts."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import blockstore
from tests.support.mounts.exported import HeldMount
from tests.support.mounts.fixtures import NUMBERS
from tests.support.mounts.sqlite_client import SqliteClient

Connect = Callable[[Path], SqliteClient]
REFUSED = "SQLITE_PROTOCOL"
"""The result of a statement after SQLite has tried for ten seconds to lock the index."""
MODES = pytest.mark.parametrize("options", [(), ("--alone",)], ids=["shared", "alone"])


@pytest.fixture
def connect() -> Iterator[Connect]:
    clients: list[SqliteClient] = []

    def start(path: Path) -> SqliteClient:
        clients.append(SqliteClient(path))
        return clients[-1]

    yield start
    for client in clients:
        client.kill()


def create_database(connect: Connect, path: Path) -> None:
    client = connect(path)
    assert client.run("pragma journal_mode=wal") == [["wal"]]
    assert client.run("create table t (n integer primary key, padding)") == []
    client.close()


def insert(number: int, n_bytes: int = 100) -> str:
    return f"insert into t values ({number}, randomblob({n_bytes}))"


def read_numbers(connect: Connect, path: Path) -> list[int]:
    """Check the database's integrity and return its rows."""
    client = connect(path)
    assert client.run("pragma integrity_check") == [["ok"]]
    rows = client.run("select n from t order by n")
    client.close()
    return [number for [number] in rows]


@pytest.fixture
def held(
    store: blockstore.Store, store_path: str, tmp_path: Path, options: tuple[str, ...]
) -> Iterator[HeldMount]:
    name = f"databases{next(NUMBERS)}"
    store.create_file_tree(name)
    held = HeldMount(store_path, name, tmp_path, *options)
    try:
        held.start()
        yield held
    finally:
        held.close()
