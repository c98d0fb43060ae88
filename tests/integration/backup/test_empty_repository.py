"""`backup verify` tells a repository without backups from one whose backups are intact."""

from __future__ import annotations

from msgspec.structs import replace

import blockstore
from tests.integration.backup.test_rebuild_coverage import BackupSite, command, site
from tests.support.backup.fixtures import damage

__all__ = ["command", "site"]


def check_no_backups(site: BackupSite, code: int = 66) -> None:
    line = ("backup", "verify", site.path, "--json")
    assert site.command(*line, code=code).json()["backups"] == 0
    assert site.command(*line, "--require-backups", code=66).json()["backups"] == 0


def test_empty_repository_fails(site: BackupSite) -> None:
    check_no_backups(site)


def test_unfinished_backup_does_not_count(site: BackupSite) -> None:
    site.back_up(docs=b"1")
    [complete] = site.repository.versions()
    site.repository.publish(replace(complete.version, until=b"y"))
    for path in (site.path / complete.path, *site.set_files()):
        path.unlink()
    assert len(list(site.repository.versions())) == 1
    check_no_backups(site)


def test_backups_are_counted_as_they_are_listed(site: BackupSite) -> None:
    site.back_up(docs=b"1", photos=b"1")
    with blockstore.open(site.directory / "old") as store:
        store.bucket("docs").set_versioning()  # Its history is a further file, but not a further backup.
    site.back_up("docs", docs=b"2")
    listed = site.command("backup", "list", site.path, "--json").json()["versions"]
    verified = site.command("backup", "verify", site.path, "--require-backups", "--json").json()
    assert verified["backups"] == len(listed) == 3


def test_damage_to_the_only_backup_is_reported_as_damage(site: BackupSite) -> None:
    site.back_up(docs=b"1")
    damage(site.version_files("docs")[0])
    lines = site.command("backup", "verify", site.path, "--require-backups", "--json", code=74).lines()
    assert {line["backups"] for line in lines} == {0}


def test_every_line_about_damage_has_the_count(site: BackupSite) -> None:
    site.back_up(docs=bytes(range(256)) * 1024)
    for pack in site.path.glob("packs/*/*"):
        pack.unlink()
    lines = site.command("backup", "verify", site.path, "--json", code=74).lines()
    assert {"file" in line for line in lines} == {True, False}
    assert all(line["problem"] and line["backups"] == 1 and line["last_full_run"] for line in lines)


def test_archive_does_not_count(site: BackupSite) -> None:
    with blockstore.open(site.directory / "old") as store:
        store.create_bucket("docs").put("x", b"1")
    site.command("archive", "create", "docs", site.path, "--yes", "--store", site.directory / "old")
    assert list(site.repository.versions())
    check_no_backups(site, code=0)


def test_only_a_finished_run_of_all_volumes_is_a_full_run(site: BackupSite) -> None:
    line = ("backup", "verify", site.path, "--require-backups", "--json")
    site.back_up("docs", docs=b"1", photos=b"1")  # A run that is killed after `docs` leaves the same files.
    partial = site.command(*line)
    assert (partial.json()["backups"], partial.json()["last_full_run"], bool(partial.err)) == (1, None, True)
    site.back_up()
    site.back_up()
    full = site.command(*line)
    assert (full.json()["last_full_run"], full.err) == (site.repository.sets()[-1].taken, "")
