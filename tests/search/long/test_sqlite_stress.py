"""Concurrent SQLite connections with random kills and crashes. Each run tries other interleavings."""

from __future__ import annotations

import itertools
import json
import os
import random
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

import blockstore
from tests.support.mounts.exported import HeldMount
from tests.support.mounts.fixtures import (
    NUMBERS,
    MountProcess,
    home_mount,
    mount,
    namespace,
    store,
    store_path,
)
from tests.support.mounts.sqlite_client import SqliteClient
from tests.support.mounts.sqlite_fixtures import (
    MODES,
    REFUSED,
    Connect,
    connect,
    create_database,
    held,
    insert,
    read_numbers,
)

__all__ = ["connect", "held", "home_mount", "mount", "namespace", "store", "store_path"]


@pytest.mark.parametrize("options", [(), ("--stored-by-fsync",)], ids=["default", "batches"])
def test_random_connections_on_two_mounts_keep_every_commit(
    store: blockstore.Store,
    store_path: str,
    mount: Callable[..., MountProcess],
    connect: Connect,
    options: tuple[str, ...],
) -> None:
    name = f"databases{next(NUMBERS)}"
    store.create_file_tree(name)
    mounts = [mount(store_path, name, *options) for _ in range(2)]
    create_database(connect, mounts[0].directory / "db")
    acknowledged, uncertain, numbers = set[int](), set[int](), itertools.count()

    def work(seed: int) -> None:
        rng = random.Random(seed)
        for _ in range(8):
            client = connect(rng.choice(mounts).directory / "db")
            result = client.run(f"pragma synchronous={rng.choice(['off', 'normal', 'full'])}")
            assert result in ([], REFUSED)
            for _ in range(0 if result else rng.randrange(5)):
                n_before, number = len(acknowledged), next(numbers)
                assert client.run("select count(*) from t")[0][0] >= n_before
                assert client.run(insert(number, rng.choice([10, 5000, 400_000]))) == []
                acknowledged.add(number)
                if rng.random() < 0.2:
                    mode = rng.choice(["passive", "restart", "truncate"])
                    assert isinstance(client.run(f"pragma wal_checkpoint({mode})"), list)
            if result or rng.random() < 0.5:
                client.close()
                continue
            uncertain.add(number := next(numbers))
            client.send(insert(number, 50_000))
            os.listdir(mounts[0].directory)  # The kill then hits a random step of the commit.
            client.kill()

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(work, range(4)))
    assert len(acknowledged) > 20
    for mounted in mounts:
        assert set(read_numbers(connect, mounted.directory / "db")) - uncertain == acknowledged


@MODES
@pytest.mark.parametrize("journal_mode", ["wal", "delete"])
def test_transfers_stay_balanced_across_server_crashes(
    held: HeldMount, connect: Connect, journal_mode: str
) -> None:
    """Connections stay open after errors. Every result is a committed state, and synced commits survive."""
    path, n_accounts = held.path / "db", 12
    client = connect(path)
    assert client.run(f"pragma journal_mode={journal_mode}") == [[journal_mode]]
    assert client.run("create table t (n integer primary key, padding, balance, changes)") == []
    for number in range(n_accounts):
        assert client.run(f"insert into t values ({number}, zeroblob(3000), 100, 0)") == []
    client.close()
    totals = "select count(*), sum(balance), sum(changes) % 2 from t"
    commits, is_done, synced = threading.Semaphore(0), threading.Event(), list[int]()

    def use_connection(rng: random.Random, client: SqliteClient) -> None:
        level = rng.choice(["normal", "normal", "full"])
        if client.run(f"pragma synchronous={level}") != []:
            return
        while not is_done.is_set() and rng.random() < 0.98:
            source, target = rng.sample(range(n_accounts), 2)
            result = client.run(
                f"update t set balance = balance + iif(n = {source}, -7, 7), changes = changes + 1 "
                f"where n in ({source}, {target})"
            )
            if result == []:
                commits.release()
                synced.extend([2] * (level == "full"))
            elif rng.random() < 0.2:
                return
            result = client.run(totals)
            assert isinstance(result, str) or result == [[n_accounts, 100 * n_accounts, 0]]
            if rng.random() < 0.1:
                client.run(f"pragma wal_checkpoint({rng.choice(['passive', 'restart'])})")

    def work(seed: int) -> None:
        rng = random.Random(seed)
        while not is_done.is_set():
            client = connect(path)
            with suppress(json.JSONDecodeError, BrokenPipeError):  # the process has exited
                use_connection(rng, client)
                if rng.random() < 0.7:
                    client.close()
            client.kill()

    rng = random.Random(0)
    with ThreadPoolExecutor(3) as pool:
        workers = [pool.submit(work, seed) for seed in range(3)]
        try:
            for _ in range(6):
                while commits.acquire(blocking=False):
                    pass
                for _ in range(rng.randrange(5, 30)):
                    assert commits.acquire(timeout=40), "the database did not become usable again"
                held.crash()
        finally:
            is_done.set()
        for worker in workers:
            worker.result()
    client = connect(path)
    assert client.run(totals) == [[n_accounts, 100 * n_accounts, 0]]
    assert client.run("select sum(changes) from t")[0][0] >= sum(synced)
    assert client.run("pragma integrity_check") == [["ok"]]
    assert client.run("update t set changes = 0") == []
