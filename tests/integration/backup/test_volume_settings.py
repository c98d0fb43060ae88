"""Quotas, expiry rules and disk classes in backups, rebuilds and restores."""

from __future__ import annotations

from datetime import date

import pytest
from msgspec.structs import replace

import blockstore
from blockstore import Expiry
from blockstore.backup.histories import VersionFile
from blockstore.backup.rebuild.plan import RebuildPlan, plan_rebuild
from blockstore.errors import InvalidRequest, PreconditionFailed, Unavailable
from blockstore_cli.backup import rebuild, restore
from tests.integration.backup.test_rebuild_coverage import BackupSite, command, site
from tests.support.calendar_days import Days, days

__all__ = ["command", "days", "site"]

RULES = [Expiry(date=date(2020, 1, 1), id="all")]
DATA = bytes(5_000)


def back_up_overfull_volumes(site: BackupSite) -> None:
    """Back up a bucket and a tree that hold more than their quotas allow."""
    with blockstore.open(site.directory / "old") as store:
        bucket, tree = store.create_bucket("docs"), store.create_file_tree("home")
        bucket.put("x", DATA)
        bucket.put("more/y", DATA)
        tree.write("/x", DATA)
        bucket.set_quota(bytes=1_000, objects=1)
        tree.set_quota(bytes=2_000)
        bucket.set_rules(RULES)
    site.back_up()


def restore_into(site: BackupSite, source: str, target: str, code: int = 0) -> None:
    store = site.directory / "old"
    site.command("backup", "restore", site.path, source, target, "--yes", "--store", store, code=code)


def quota_of(volume: blockstore.Bucket | blockstore.FileTree) -> tuple[int | None, int | None]:
    usage = volume.usage()
    return usage.quota_bytes, usage.quota_objects


def assert_rules_are_disabled(bucket: blockstore.Bucket) -> None:
    assert bucket.rules() == RULES
    with pytest.raises((InvalidRequest, PreconditionFailed), match="confirm"):
        bucket.expire()
    assert bucket.get("x") == DATA


def test_rebuild_restores_settings_and_rules_wait_for_confirmation(days: Days, site: BackupSite) -> None:
    back_up_overfull_volumes(site)
    for _ in range(2):  # The second rebuild meets the quota and the confirmed rules of the first.
        assert site.rebuild("--yes")["unconfirmed_rules"] == ["docs"]
        days.advance(2)
        with blockstore.open(site.directory / "new") as store:
            bucket, tree = store.bucket("docs"), store.file_tree("home")
            assert (quota_of(bucket), quota_of(tree)) == ((1_000, 1), (2_000, None))
            assert tree.read("/x") == DATA
            assert_rules_are_disabled(bucket)
            assert "expiry-unconfirmed" in {fact.code for fact in store.status().facts}
            bucket.confirm_rules()
            assert bucket.expire().objects == 2


def test_restore_gives_settings_only_to_a_new_whole_volume(site: BackupSite) -> None:
    back_up_overfull_volumes(site)
    with blockstore.open(site.directory / "old") as store:
        store.create_bucket("existing").set_quota(bytes=10)
    restore_into(site, "docs:", "copy:")
    restore_into(site, "home:", "home-copy:")
    restore_into(site, "docs:more/", "part:")
    restore_into(site, "docs:", "existing:")
    with blockstore.open(site.directory / "old") as store:
        copy, part, existing = (store.bucket(name) for name in ("copy", "part", "existing"))
        tree = store.file_tree("home-copy")
        assert (quota_of(copy), quota_of(tree), tree.read("/x")) == ((1_000, 1), (2_000, None), DATA)
        assert_rules_are_disabled(copy)
        assert (quota_of(part), part.rules(), part.get("y")) == ((None, None), [], DATA)
        assert (quota_of(existing), existing.rules(), existing.get("x")) == ((10, None), [], DATA)


def test_failed_restore_puts_the_quota_back(site: BackupSite, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise Unavailable("The store did not respond.")

    back_up_overfull_volumes(site)
    monkeypatch.setattr(restore, "apply_restore", fail)
    restore_into(site, "docs:", "copy:", Unavailable.exit_code)
    with blockstore.open(site.directory / "old") as store:
        assert quota_of(store.bucket("copy")) == (1_000, 1)


def test_rebuild_without_the_disk_class_keeps_the_scheme(
    site: BackupSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    def plan_with_class(*args) -> RebuildPlan:
        plan = plan_rebuild(*args)
        [file] = plan.volumes["docs"]
        version = replace(file.version, policy="replicated(1,domain=disk,class=hdd)")
        plan.volumes["docs"] = [VersionFile(file.path, version)]
        return plan

    site.back_up(docs=b"1")
    monkeypatch.setattr(rebuild, "plan_rebuild", plan_with_class)
    result = site.command("backup", "rebuild", site.path, "--store", site.directory / "new")
    assert "Restoring docs with replicated(1,domain=disk) instead" in result.err
    assert "the default policy" not in result.err
    assert site.contents() == {"docs": b"1"}
