"""Archives: the round trip, interruptions, damage, retention and the commands."""

from __future__ import annotations

import json
from contextlib import nullcontext
from pathlib import Path

import pytest

import blockstore
from blockstore import errors
from blockstore.backup.archive import create as creating
from blockstore.backup.archive import recall as recalling
from blockstore.backup.archive.records import change_record
from blockstore.backup.prune import prune
from blockstore.backup.verify import verify_files
from blockstore.backup.volume import BackupVolume
from blockstore.client.volume_roles import thaw
from blockstore.codec.files.backup_file import SavedSetting
from blockstore.gateway.s3.errors import s3_error_of
from tests.integration.backup.test_rebuild_coverage import BackupSite, command, site
from tests.support.backup.archives import (
    KINDS,
    SECRET,
    Interrupted,
    fill,
    interrupt_every_step,
    read_states,
    run_command,
    stopped_after,
)
from tests.support.backup.fixtures import BackupHarness, damage

__all__ = ["command", "site"]


def interrupt() -> None:
    raise Interrupted


def archive(bench: BackupHarness, name: str = "cold") -> blockstore.ArchiveView:
    return bench.store.archive(name, bench.directory, key=SECRET)


def before_read_back(monkeypatch: pytest.MonkeyPatch, action) -> None:
    """Run `action` once, when all versions are stored and none is verified."""
    read_back = creating._read_back

    def hooked(*arguments):
        monkeypatch.setattr(creating, "_read_back", read_back)
        action()
        return read_back(*arguments)

    monkeypatch.setattr(creating, "_read_back", hooked)


@pytest.mark.parametrize("kind", KINDS)
def test_archive_survives_prune_and_comes_back(bench: BackupHarness, kind: str) -> None:
    store = bench.store
    fill(store, kind, "cold")
    expected = read_states(store, kind, "cold")
    record = archive(bench)
    assert store.archives() == [record]
    assert (record.state, record.kind, record.snapshots) == ("archived", kind, 2)
    assert [view.name for view in store.status().volumes] == ["photos"]
    with pytest.raises(errors.Archived, match="archive recall cold") as raised:
        read_states(store, kind, "cold")
    assert s3_error_of(raised.value).code == "InvalidObjectState"
    bench.bucket.snapshot("s")
    for reuse in (
        lambda: store.create_bucket("cold", exist_ok=True),
        lambda: bench.bucket.clone("s", "cold"),
    ):
        with pytest.raises(errors.AlreadyExists):
            reuse()
    prune(bench.repository, [file.path for file in bench.repository.versions()], now=True)
    store.recall("cold", key=SECRET, to="copy")
    assert store.archives()[0].state == "archived"
    store.recall("cold", key=SECRET)
    assert read_states(store, kind, "cold") == read_states(store, kind, "copy") == expected
    store.forget_archive("cold", key=SECRET)
    prune(bench.repository, [], now=True)
    assert (store.archives(), list(bench.repository.files.list("packs"))) == ([], [])


def test_client_may_die_after_any_step(bench: BackupHarness) -> None:
    """`tests/search/long/test_archive_kills.py` kills processes, for all kinds and with S3."""

    def attempt(name: str, n_steps: int) -> bool:
        try:
            with stopped_after(n_steps, interrupt):
                run_command(bench.store, name, "cold", str(bench.directory))
        except Interrupted:
            return True
        return False

    counts = interrupt_every_step(lambda: nullcontext(bench.store), "bucket", str(bench.directory), attempt)
    assert min(counts.values()) >= 7, counts


@pytest.mark.parametrize("harm", [damage, Path.unlink])
@pytest.mark.parametrize("folder", ["packs", "listings", "versions", "holds"])
def test_damaged_repository_stops_the_archive(
    bench: BackupHarness, monkeypatch: pytest.MonkeyPatch, folder: str, harm
) -> None:
    fill(bench.store, "bucket", "cold")
    expected = read_states(bench.store, "bucket", "cold")

    def harm_one_file() -> None:
        files = [path for path in (bench.directory / folder).rglob("*") if path.is_file()]
        (Path.unlink if folder == "holds" else harm)(max(files, key=lambda path: path.stat().st_size))

    before_read_back(monkeypatch, harm_one_file)
    with pytest.raises(errors.Corrupt):
        archive(bench)
    assert read_states(bench.store, "bucket", "cold") == expected
    with pytest.raises(errors.PermissionDenied):
        bench.store.bucket("cold").put("late", b"")
    bench.store.forget_archive("cold", key=SECRET)
    bench.store.bucket("cold").put("late", b"")
    bench.store.bucket("cold").delete("late")
    archive(bench)
    bench.store.recall("cold", key=SECRET)
    assert read_states(bench.store, "bucket", "cold") == expected


def test_key_that_the_backup_missed_stops_the_archive(
    bench: BackupHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(bench.store, "bucket", "cold")
    monkeypatch.setattr(creating._RenamedVolume, "entries", lambda *_: iter(()))
    with pytest.raises(errors.Corrupt):
        archive(bench)
    assert bench.store.bucket("cold").exists("d")


@pytest.mark.parametrize("change", ["cancel", "clone", "snapshot", "write"])
def test_concurrent_change_stops_the_deletion(
    bench: BackupHarness, monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    fill(bench.store, "bucket", "cold")
    cold = bench.store.bucket("cold")
    actions = {
        "cancel": lambda: change_record(bench.store.bridge, "forget", bench.store.archives()[0]),
        "clone": lambda: cold.clone("v1", "child"),
        "snapshot": lambda: cold.snapshot("v3"),
        "write": lambda: (bench.volume("cold").run(lambda session: thaw(session, 30)), cold.put("e", b"1")),
    }
    before_read_back(monkeypatch, actions[change])
    with pytest.raises((errors.PreconditionFailed, errors.InvalidRequest)):
        archive(bench)
    assert bench.store.bucket("cold").exists("d")
    if change in ("snapshot", "write"):  # The next attempt includes the change.
        archive(bench)
        bench.store.recall("cold", key=SECRET)
        cold = bench.store.bucket("cold")
        assert cold.exists("e") if change == "write" else cold.at("v3").exists("d")


def test_late_cancellation_keeps_the_finished_archive(bench: BackupHarness) -> None:
    with pytest.raises(Interrupted), stopped_after(1, interrupt):
        archive(bench, "photos")
    [unfinished] = bench.store.archives()
    finished = archive(bench, "photos")
    with pytest.raises(errors.PreconditionFailed):
        change_record(bench.store.bridge, "forget", unfinished)
    assert bench.store.archives() == [finished]


def test_damaged_archive_never_becomes_a_volume(bench: BackupHarness) -> None:
    fill(bench.store, "bucket", "cold")
    record = archive(bench)
    damage(max((bench.directory / "packs").glob("*/*"), key=lambda path: path.stat().st_size))
    with pytest.raises(errors.Corrupt):
        bench.store.recall("cold", key=SECRET)
    assert [view.name for view in bench.store.buckets()] == ["photos"]
    lost = bench.repository.read_manifest(record.manifest).version
    (bench.directory / lost).unlink()
    assert lost in verify_files(bench.repository, read_data=False, on_progress=lambda *_: None)
    bench.store.forget_archive("cold", keep_data=True)
    assert [view.name for view in bench.store.status().volumes] == ["photos"]


def test_superseded_recall_cannot_open_its_successor(
    bench: BackupHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    archive(bench, "photos")

    def start_another(*_: object) -> None:
        with pytest.raises(Interrupted), stopped_after(1, interrupt):
            bench.store.recall("photos", key=SECRET)

    monkeypatch.setattr(recalling, "_restore", start_another)
    with pytest.raises(errors.PreconditionFailed):
        bench.store.recall("photos", key=SECRET)
    assert bench.store.buckets() == []


def test_settings_and_metadata_come_back(bench: BackupHarness) -> None:
    store = bench.store
    info = bench.bucket.put("a", b"1", metadata={"color": "red"})
    bench.bucket.set_quota(bytes=10_000)
    bench.bucket.set_rules([blockstore.Expiry(prefix="tmp/", days=3)])
    bench.volume().restore_setting(SavedSetting("cors", "[]"))
    store.set_schedule("photos", "daily=3", at="04:30")
    store.set_delete_logging("photos", True)

    def read_settings() -> object:
        volume: BackupVolume = bench.volume()
        schedules = [(entry.name, entry.keep, entry.zone, entry.minute) for entry in store.schedules()]
        return (
            creating.fetch_volume_settings(volume), volume.fetch_settings(), schedules,
            store.delete_logging("photos"), volume.view.policy,
        )  # fmt: skip

    expected = read_settings()
    archive(bench, "photos")
    store.recall("photos", key=SECRET)
    assert read_settings() == expected
    recalled = store.bucket("photos").stat("a")
    assert (recalled.modified, recalled.metadata) == (info.modified, {"color": "red"})
    assert len(store.audit_trail(kind="archive").events) == 3


def test_new_files_do_not_damage_a_recalled_tree(bench: BackupHarness) -> None:
    tree = bench.store.create_file_tree("cold")
    for number in range(5):
        tree.mkdir(f"old{number}")
        tree.write(f"old{number}/file", b"old")
    archive(bench)
    bench.store.recall("cold", key=SECRET)
    tree = bench.store.file_tree("cold")
    for number in range(10):
        tree.mkdir(f"new{number}")
        assert tree.listdir(f"new{number}") == []
    assert all(tree.read(f"old{number}/file") == b"old" for number in range(5))


def test_refusals_leave_the_volume_writable(bench: BackupHarness) -> None:
    bench.bucket.snapshot("s")
    bench.bucket.clone("s", "child")
    with pytest.raises(errors.InvalidRequest):
        archive(bench, "photos")
    bench.store.bucket("child").snapshot("kept")
    bench.store.bucket("child").hold_snapshot("kept")
    with pytest.raises(errors.SnapshotHeld):
        archive(bench, "child")
    with pytest.raises(errors.NotFound):
        archive(bench, "missing")
    assert bench.store.archives() == []
    bench.bucket.put("a", b"")


def test_commands_and_rebuild(site: BackupSite) -> None:
    run, old, new = site.command, ("--store", site.directory / "old"), ("--store", site.directory / "new")
    site.back_up(cold=b"1", warm=b"2")
    run("archive", "create", "cold", site.path, *old, code=64)  # It asks first.
    report = json.loads(run("archive", "create", "cold", site.path, "--yes", "--json", *old).out)
    assert json.loads(run("archive", "list", "--json", *old).out) == {"archives": [report]}
    assert "cold" in run("bucket", "list", *old).err
    assert "archive recall cold" in run("ls", "cold:", *old, code=66).err
    run("backup", "release", site.path, next(site.repository.versions(report["backup_name"])).name, code=64)
    run("backup", "restore", site.path, f"{report['backup_name']}:x", site.directory / "single")
    assert (site.directory / "single" / "x").read_bytes() == b"1"
    site.back_up()
    assert site.rebuild()["restored"] == 1
    run("archive", "recall", "cold", *new)
    assert site.contents() == {"cold": b"1", "warm": b"2"}
    run("archive", "forget", "cold", "--keep-data", "--yes", *old)
    assert len(json.loads(run("archive", "attach", site.path, "--json", *old).out)["archives"]) == 1
    run("archive", "forget", "cold", *old, code=64)
    run("archive", "forget", "cold", "--delete-data", "--yes", *old)
    assert not site.repository.held()
