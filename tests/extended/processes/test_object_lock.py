"""Every role tries every change of a bucket against locked versions, on a real node with TLS."""

from __future__ import annotations

import itertools
import json
import re
import subprocess
import sys
import time
from contextlib import suppress

import pytest

import blockstore
from blockstore.daemon.local_cluster import LocalCluster
from tests.support.object_lock import client
from tests.support.object_lock.table import (
    ADMINISTRATIVE,
    BEFORE_0_6,
    LOCKS,
    RELEASED,
    ROLES,
    SINCE_0_4,
    SINCE_0_6,
    Attempt,
)
from tests.support.processes.release import CURRENT_SOURCE, released

NUMBERS = itertools.count()
SETUP = (
    "blockstore bucket create seed; blockstore bucket create cold; blockstore cp -r files seed:; "
    "blockstore backup init repository --key-file key; blockstore backup run repository seed --key-file key; "
    "blockstore archive create cold repository --yes --key-file key"
)


class LockedBucket:
    """The bucket that `table.py` describes."""

    def __init__(self, store):
        self.bucket = bucket = store.create_bucket(f"vault-{next(NUMBERS)}", policy="replicated(1)")
        bucket.set_lock()
        bucket.snapshot("empty")
        for data in (b"noncurrent", b"current"):
            with bucket.batch() as batch:
                for name in (*LOCKS, "other"):
                    batch.put(name, name.encode() + data)
            bucket.set_legal_hold("held")
            for mode in ("compliance", "governance"):
                bucket.retain(mode, mode, time.time() + 30 * 86_400)
        bucket.snapshot("full")
        self.versions = list(bucket.versions())
        self.locked = [version for version in self.versions if version.name in LOCKS]

    def expand(self, text):
        return dict.fromkeys(
            text.format(b=self.bucket.name, name=version.name, id=version.id) for version in self.locked
        )

    def fetch_weakened(self):
        """Return the name of each locked version that is gone, differs or has a weaker lock."""
        remaining = {}
        with suppress(blockstore.NotFound):
            remaining = {(version.name, version.id): version for version in self.bucket.versions()}
        return [
            old.name for old in self.locked if not self._is_intact(old, remaining.get((old.name, old.id)))
        ]

    def _is_intact(self, old, new):
        content = old.name.encode() + (b"current" if old.is_current else b"noncurrent")
        return (
            new is not None
            and self.bucket.get(old.name, version=old.id) == content
            and (new.info.modified, new.info.metadata) == (old.info.modified, old.info.metadata)
            and new.legal_hold >= old.legal_hold
            and (old.mode is None or (new.mode == old.mode and new.retain_until >= old.retain_until))
        )


def run_table(store, send, attempts):
    """Return the attempts whose success differs from the table. Fail as soon as a lock gives way."""
    vault, surprises = LockedBucket(store), []
    for attempt, role in attempts:
        outcomes = [send(role, vault.bucket.name, text) for text in vault.expand(attempt.text)]
        is_allowed = attempt.role is not None and ROLES.index(role) >= ROLES.index(attempt.role)
        assert vault.fetch_weakened() == sorted(attempt.weakens * 2 * is_allowed), (attempt, role, outcomes)
        if attempt.text in ADMINISTRATIVE:
            assert "PermissionDenied" in outcomes[0], (attempt, role)
        if ("ok" in outcomes) != is_allowed or any("See `blockstore" in outcome for outcome in outcomes):
            surprises.append(f"{role}: {attempt.text}: {outcomes[0]}")
        with suppress(blockstore.NotFound):
            store.delete_bucket(f"{vault.bucket.name}-2")
        if "ok" in outcomes or list(vault.bucket.versions()) != vault.versions:
            with suppress(blockstore.NotFound):
                store.delete_bucket(vault.bucket.name, even_held=True, even_locked=True)
            vault = LockedBucket(store)
    return surprises


def check_writes_create_versions(store, send):
    bucket = store.create_bucket("history")
    bucket.set_lock("compliance", 1)
    writes = "bucket.put('a', b'1'); bucket.put('a', bytes(300_000)); bucket.delete('a')"
    assert send("edit", "history", writes) == "ok"
    marker, *versions = bucket.versions()
    assert marker.info is None
    assert [(bucket.get("a", version=version.id), version.mode) for version in versions] == [
        (bytes(300_000), "compliance"),
        (b"1", "compliance"),
    ]


@pytest.mark.parametrize("release", ["current", "1756af66", "198fc47d", "69d78c8f", "f5adc197"])
def test_locks_give_way_only_as_the_table_says(tmp_path, release):
    prefix = CURRENT_SOURCE if release == "current" else released(release)
    knows_versions = release != "1756af66"
    table = RELEASED + SINCE_0_4 if knows_versions else RELEASED
    table = table + (SINCE_0_6 if release in ("current", "f5adc197") else BEFORE_0_6)
    attempts = [*itertools.product(table, ROLES)]
    attempts += [
        (Attempt(text, "admin"), role)
        for text, role in itertools.product(ADMINISTRATIVE, ROLES[:-1])
        if knows_versions or not re.search("migrate|accept.loss[ (]'?{", text)
    ]
    (tmp_path / "files").mkdir()
    (tmp_path / "files" / "compliance").write_bytes(b"replacement")
    (tmp_path / "key").write_bytes(bytes(range(64)).hex().encode())
    (tmp_path / "key").chmod(0o600)
    with (
        LocalCluster.create(tmp_path / "cluster", 1, security="tls", disks_per_node=2) as cluster,
        blockstore.connect(cluster.location, credentials=cluster.credentials) as store,
        subprocess.Popen(
            [*prefix, sys.executable, client.__file__, cluster.location],
            cwd=tmp_path,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        ) as process,
    ):

        def send(role, bucket, text):
            print(json.dumps([f"{role}.pem", bucket, text]), file=process.stdin, flush=True)
            return json.loads(process.stdout.readline())

        for role in ROLES:
            store.create_credential(f"as-{role}", role, tmp_path / f"{role}.pem")
        assert send("admin", "", SETUP) == "ok"
        assert send("read", "seed", f"assert hasattr(bucket, 'versions') == {knows_versions}") == "ok"
        check_writes_create_versions(store, send)
        surprises = run_table(store, send, attempts)
        assert not surprises, "\n".join(surprises)
