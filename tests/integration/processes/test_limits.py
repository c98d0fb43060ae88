"""Limits for teams on three nodes: what counts, what is refused, and what always works."""

from __future__ import annotations

import os

import pytest

import blockstore
from blockstore import LimitExceeded
from blockstore.ids import KiB, MiB
from tests.support.command_line import command, mentions  # noqa: F401
from tests.support.processes.teams import certify, connect, is_refused
from tests.support.waiting import wait_for, wait_until

DATA = os.urandom(4 * MiB)


@pytest.fixture(scope="module")
def admin(cluster):
    with connect(cluster) as store:
        yield store


def wait_for_usage(store, pattern, mebibytes, *, is_reached=False):
    def fetch():
        return next(each for each in store.limits() if each.pattern == pattern)

    expected = mebibytes, is_reached, True
    return wait_for(
        fetch, lambda each: (round(each.used_bytes / MiB), each.is_reached, each.is_complete) == expected
    )


def test_all_kinds_count_and_deleting_always_works(command, configured, admin, tmp_path):  # noqa: F811
    command("limit", "set", "full-*", "--bytes", "11MiB")
    command("limit", "set", "full-*", "--volumes", "3")
    command("limit", "set", "other-*", "--bytes", "1T")
    path = certify(configured, tmp_path, "full", "full-*")
    with connect(configured, path) as team:
        bucket, tree = team.create_bucket("full-a"), team.create_file_tree("full-b")
        device = team.create_block_device("full-c", 64 * MiB)
        assert is_refused(lambda: team.create_bucket("full-d"), LimitExceeded)
        bucket.put("old", DATA)
        bucket.snapshot("v1")
        bucket.delete("old")
        bucket.put("small", b"1")
        tree.mkdir("d")
        tree.write("d/f", DATA)
        wait_for_usage(team, "full-*", 8)
        device.write(0, DATA)
        wait_for_usage(team, "full-*", 12, is_reached=True)
        growth = (lambda: bucket.put("x", b"1"), lambda: bucket.put("x", DATA), lambda: tree.write("g", b"1"))
        for grow in (*growth, lambda: device.write(8 * MiB, b"x" * 4096)):
            wait_until(lambda grow=grow: is_refused(grow, LimitExceeded))
        admin.create_bucket("other-a").put("x", DATA)
        (limit,) = command("df", "--json", "--credentials", path).json()["limits"]
        assert (limit["limit_bytes"], limit["used_volumes"], limit["reached"]) == (11 * MiB, 3, True)
        assert "limit-near" in [fact.code for fact in admin.status().facts]
        assert mentions(
            command("put", __file__, "full-a:y", "--credentials", path, code=74).err, "full-*", "limit"
        )
        bucket.delete("small")
        tree.rename("d/f", "f")
        tree.rmdir("d")
        device.discard(0, 64 * KiB)
        bucket.delete_snapshot("v1")
        wait_for_usage(team, "full-*", 8)
        wait_until(lambda: not is_refused(lambda: bucket.put("x", b"1"), LimitExceeded))
        assert tree.read("f") == DATA
    command("limit", "set", "full-*", "--bytes", "none", "--volumes", "none")
    assert "full-*" not in command("limit", "list").out


def test_bytes_that_only_a_clone_keeps_count_against_its_name(admin):
    for pattern in ("lender", "borrower-*"):
        admin.set_limit(pattern, bytes=100 * MiB)
    source = admin.create_bucket("lender")
    source.put("a", DATA)
    source.put("b", DATA)
    source.snapshot("v1")
    for name in ("borrower-1", "borrower-2"):
        source.clone("v1", name)
    wait_for_usage(admin, "lender", 8)
    wait_for_usage(admin, "borrower-*", 0)
    source.delete("a")
    source.delete_snapshot("v1")
    wait_for_usage(admin, "lender", 4)
    wait_for_usage(admin, "borrower-*", 4)
    admin.delete_bucket("lender")
    wait_for_usage(admin, "lender", 0)
    wait_for_usage(admin, "borrower-*", 8)
    for name in ("borrower-1", "borrower-2"):
        admin.delete_bucket(name)
    wait_for_usage(admin, "borrower-*", 0)


def test_flattening_and_empty_entries_stop_at_the_limit(admin):
    source = admin.create_bucket("dataset")
    source.put("a", DATA)
    source.snapshot("v1")
    clone = source.clone("v1", "flat-1")
    clone.put("own", DATA)
    admin.set_limit("flat-*", bytes=MiB)
    wait_for_usage(admin, "flat-*", 4, is_reached=True)
    wait_until(lambda: is_refused(lambda: clone.put("x", b"1"), LimitExceeded))

    def add_empty_objects():
        for number in range(100):
            with clone.batch() as batch:
                batch.put(f"empty-{number}", b"", metadata={"m": "x" * 4000})

    assert is_refused(add_empty_objects, LimitExceeded)
    clone.flatten()
    wait_until(lambda: clone.facts()["flatten_waits_for"] == "limit")
    admin.set_limit("flat-*", bytes=100 * MiB)
    clone.put("x", b"1")
    wait_for_usage(admin, "flat-*", 8)


def test_reached_limit_survives_a_failover(cluster, admin):
    bucket = admin.create_bucket("moving")
    bucket.put("a", DATA)
    admin.set_limit("moving", bytes=MiB)
    wait_for_usage(admin, "moving", 4, is_reached=True)
    owner = cluster.nodes[bucket.facts()["owner"] - 1]
    owner.kill()
    assert is_refused(lambda: bucket.put("b", b"1"), LimitExceeded)
    bucket.delete("a")
    wait_for_usage(admin, "moving", 0)
    owner.start()


def test_embedded_store_refuses_limits(tmp_path):
    with (
        blockstore.open(tmp_path / "store") as store,
        pytest.raises(blockstore.InvalidRequest, match="set-quota"),
    ):
        store.set_limit("a*", bytes=MiB)


@pytest.mark.parametrize("method", ["copy", "restore"])
def test_copies_count_against_the_limit(admin, method):
    bucket = admin.create_bucket(f"{method}-a")
    bucket.put("old", DATA)
    bucket.snapshot("s")
    admin.set_limit(f"{method}-*", bytes=3 * MiB)
    wait_until(lambda: is_refused(lambda: bucket.put("x", b"1"), LimitExceeded))

    def copy_often():
        for number in range(200):
            if method == "copy":
                bucket.copy("old", f"copy-{number}")
            else:
                bucket.restore("old", at="s", to=f"copy-{number}")

    assert is_refused(copy_often, LimitExceeded)
    bucket.rename("old", "renamed")
    bucket.rollback("s")
    assert [info.name for info in bucket.list()] == ["old"]
