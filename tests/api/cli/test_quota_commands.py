"""`set-quota`, and quotas in `show` and `du`."""

from __future__ import annotations

import pytest

import blockstore
from blockstore.ids import GiB, KiB
from tests.support.command_line import command
from tests.support.embedded_store import directory, select_store, store

__all__ = ["command", "directory", "select_store", "store"]


def limits(volume) -> tuple[int | None, int | None]:
    usage = volume.usage()
    return usage.quota_bytes, usage.quota_objects


def test_each_option_changes_only_its_limit(command, store) -> None:
    bucket = store.create_bucket("limits")
    command("bucket", "set-quota", "limits", "--bytes", "1.5 GB")
    command("bucket", "set-quota", "limits", "--objects", "10,000")
    assert limits(bucket) == (3 * GiB // 2, 10_000)
    result = command("bucket", "set-quota", "limits", "--bytes", "none", "--json").json()
    assert (result["quota_bytes"], result["quota_objects"]) == limits(bucket) == (None, 10_000)


@pytest.mark.parametrize(
    "options", ["", "--bytes 0", "--bytes -1", "--bytes lots", "--bytes 99999999P", "--objects 1,5"]
)
def test_invalid_limit_changes_nothing(command, store, options) -> None:
    bucket = store.create_bucket("invalid", exist_ok=True)
    bucket.set_quota(bytes=KiB)
    command("bucket", "set-quota", "invalid", *options.split(), code=64)
    assert limits(bucket) == (KiB, None)


def test_full_bucket_is_shown_and_refuses_puts(command, store, tmp_path) -> None:
    store.create_bucket("full").put("a", bytes(KiB))
    command("bucket", "set-quota", "full", "--bytes", "1k")
    (tmp_path / "b").write_bytes(b"b")
    command("put", tmp_path / "b", "full:b", code=74)
    shown = command("bucket", "show", "full", "--json").json()
    assert (shown["used_bytes"], shown["quota_bytes"], shown.get("quota_objects")) == (KiB, KiB, None)
    assert "1.0 KiB of 1.0 KiB" in command("bucket", "show", "full").out


def test_tree_has_only_a_size_limit(command, store) -> None:
    store.create_file_tree("home").write("a", bytes(100))
    command("fs", "set-quota", "home", "--objects", "5", code=64)
    command("fs", "set-quota", "home", "--bytes", "2GiB")
    assert command("fs", "show", "home", "--json").json()["quota_bytes"] == 2 * GiB
    assert command("fs", "du", "home", "--json").json() == {"name": "home", "bytes": 100}


def test_du_of_a_whole_bucket_lists_no_objects(command, store, monkeypatch) -> None:
    bucket = store.create_bucket("counted")
    bucket.put("a/1", bytes(10))
    bucket.snapshot("early")
    bucket.put("b", bytes(5))
    assert command("du", "-s", "counted@early", "--json").json() == {"objects": 1, "bytes": 10}
    assert command("du", "-s", "counted:a", "--json").json() == {"objects": 1, "bytes": 10}
    monkeypatch.setattr(blockstore.Bucket, "list", None)
    assert command("du", "-s", "counted", "--json").json() == {"objects": 2, "bytes": 15}
    assert "counted:" in command("du").out
