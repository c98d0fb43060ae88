"""Formats that 198fc47d added: object versions, delete markers, locks, ACLs and migrations.

Each archive holds the store `e5`, the target `t5` of its unfinished migration, and the expected versions of
each bucket in `versions.json`.
"""

from __future__ import annotations

import json
import struct
from pathlib import Path
from typing import Any

import pytest

import blockstore
from tests.regression.released.test_gateways import sha256
from tests.regression.released.test_released import unpack, with_each
from tests.support.command_line import CommandRunner, command

__all__ = ["command"]

ACL_ENTRIES = [(1, 6, -1), (2, 4, 1234), (4, 4, -1), (16, 4, -1), (32, 0, -1)]
ACL = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in ACL_ENTRIES)


def read_history(bucket: blockstore.Bucket) -> list[list[Any]]:
    rows: list[list[Any]] = []
    for version in bucket.versions(""):
        digest = None if version.info is None else sha256(bucket.get(version.name, version=version.id))
        rows.append([version.name, version.id, version.is_current, str(version.retain_until), digest])
    return rows


def check_store(location: Path) -> None:
    expected = json.loads((location.parent / "versions.json").read_text())
    with blockstore.open(location) as store:
        assert {name: read_history(store.bucket(name)) for name in expected} == expected
        held, _, retained = expected["vault"]
        for name, version, *_ in (held, retained):
            with pytest.raises(blockstore.ObjectLocked):
                store.bucket("vault").delete_version(name, version)
        assert store.file_tree("home").getxattrs("/f")["system.posix_acl_access"] == ACL


@with_each("versions")
def test_versions_locks_and_acls_are_read_and_their_migration_finishes(
    release: Path, command: CommandRunner, tmp_path: Path
) -> None:
    directory = unpack(release / "versions.tar.xz", tmp_path / "stores")
    check_store(directory / "e5")
    command("migrate", "--store", directory / "e5", "--to", directory / "t5", "--finish", "--yes")
    check_store(directory / "t5")
