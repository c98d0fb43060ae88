"""An earlier copy keeps its state as a snapshot, unless the source has an equal one. Previews and advice."""

from unittest.mock import AsyncMock, Mock

import pytest

import blockstore
from blockstore.migration import stages_driver
from blockstore.migration.comparison import VolumeComparison
from blockstore.mirroring.copying.fetcher import ValueFetcher
from blockstore.volume.maintenance.usage import UsageService
from tests.support.command_line import command as command
from tests.support.equal_checksums import checksummed
from tests.support.store.migration import describe, fill


def list_kept(volume):
    names = (getattr(snapshot, "_record", snapshot).name for snapshot in volume.snapshots())
    return [name for name in names if name.startswith("unverified-") and not name.endswith("-base")]


def test_cancel_finish_and_move_back_keep_nothing(source, target):
    fill(source)
    expected = describe(source)
    source.migrate(target)
    source.cancel_migration()
    for old, new in ((source, target), (target, source)):
        old.migrate(new, finish=True)
        assert describe(new) == expected
        for volume in (
            new.bucket("photos"),
            new.bucket("clone"),
            new.file_tree("home"),
            new.block_device("disk"),
        ):
            assert list_kept(volume) == []


@pytest.fixture
def bucket(source, target):
    """The source of a canceled migration."""
    bucket = source.create_bucket("data")
    bucket.put("key", checksummed(1))
    source.migrate(target)
    source.cancel_migration()
    return bucket


def check_kept(source, target):
    source.migrate(target)
    [name] = list_kept(target.bucket("data"))
    assert target.bucket("data").at(name).get("key") == checksummed(1)


def test_changed_state_is_kept_and_never_deleted(source, target, bucket):
    bucket.put("key", checksummed(2))
    check_kept(source, target)
    source.cancel_migration()
    check_kept(source, target)


def test_named_snapshot_of_the_source_suffices(source, target, bucket):
    bucket.snapshot("before")
    bucket.delete("key")
    source.migrate(target, finish=True)
    assert list_kept(target.bucket("data")) == []
    assert target.bucket("data").at("before").get("key") == checksummed(1)


def test_snapshot_that_is_deleted_during_the_comparison_is_no_proof(source, target, bucket, monkeypatch):
    async def delete_afterward(*arguments, compare=VolumeComparison.is_equal):
        if is_equal := await compare(*arguments):
            bucket.delete_snapshot("before")
        return is_equal

    bucket.snapshot("before")
    bucket.delete("key")
    monkeypatch.setattr(VolumeComparison, "is_equal", delete_afterward)
    check_kept(source, target)


def test_failed_comparisons_leave_one_snapshot_which_is_no_proof_later(source, target, bucket, monkeypatch):
    monkeypatch.setattr(VolumeComparison, "is_equal", AsyncMock(side_effect=blockstore.Busy("a test")))
    for _ in range(3):
        with pytest.raises(blockstore.Busy):
            source.migrate(target)
    assert len(bucket.snapshots()) == 1
    monkeypatch.undo()
    bucket.delete("key")
    check_kept(source, target)


def test_equal_checksums_are_no_proof(source, target, bucket, monkeypatch):
    async def differ_once(_fetcher, entries, _at):
        if entries:
            monkeypatch.undo()
        return [checksummed(2)] * len(entries)

    monkeypatch.setattr(ValueFetcher, "fetch_values", differ_once)
    check_kept(source, target)


def test_dry_run_shows_policy_and_size(source, target):
    source.create_bucket("bucket").put("key", b"x" * 8_192)
    source.create_block_device("device", 1 << 30).write(0, b"x" * 8_192)
    source.create_file_tree("tree").write("/file", b"x" * 8_192)
    with pytest.raises(blockstore.InvalidRequest):
        source.migrate(target, policy="replicated(3)", dry_run=True)
    planned = source.migrate(target, dry_run=True).volumes
    assert not target.buckets()
    assert [volume.size_bytes // 1_024 for volume in planned] == [8, 8, 8]
    assert [volume.policy for volume in planned] == [
        volume.policy for volume in source.migrate(target).volumes
    ]


def test_dry_run_omits_a_size_that_is_still_being_counted(source, target, monkeypatch, command, tmp_path):
    source.create_bucket("bucket")
    monkeypatch.setattr(UsageService, "report", Mock(side_effect=blockstore.Busy("counting")))
    monkeypatch.setattr(stages_driver, "REQUEST_SECONDS", 2.0)
    [volume] = source.migrate(target, dry_run=True).volumes
    assert (volume.size_bytes, volume.policy) == (None, "replicated(1,domain=disk)")
    table = command("migrate", "--dry-run", "--store", tmp_path / "source", "--to", tmp_path / "target").out
    assert f"{volume.policy} - new" in " ".join(table.split())


def test_refused_write_gives_advice_about_migration(source, target, bucket):
    for finish, store in ((False, target), (True, source)):
        source.migrate(target, finish=finish)
        with pytest.raises(blockstore.ReadOnlyVolume) as refusal:
            store.bucket("data").put("key", b"")
        assert "migrate --finish" in refusal.value.next_step
        assert "mirror" not in f"{refusal.value} {refusal.value.next_step}"


def test_incomplete_first_copy_gives_advice_about_migration(source, target, monkeypatch):
    source.create_bucket("data").put("key", b"x" * 500_000)
    monkeypatch.setattr(ValueFetcher, "__init__", Mock(side_effect=blockstore.InvalidRequest("interrupted")))
    with pytest.raises(blockstore.InvalidRequest, match="interrupted"):
        source.migrate(target)
    with pytest.raises(blockstore.errors.FirstCopyIncomplete) as refusal:
        target.bucket("data").get("key", timeout=1)
    assert "blockstore migrate" in refusal.value.next_step


def test_refused_change_of_role_gives_advice_about_migration(source, target, bucket):
    def check_refused(*calls):
        for call in calls:
            with pytest.raises(blockstore.PreconditionFailed) as refusal:
                call("data")
            assert "migrate --finish" in refusal.value.next_step
            assert "mirror" not in f"{refusal.value} {refusal.value.next_step}"

    source.migrate(target)
    check_refused(target.promote, target.demote, target.cancel_demotion)
    source.migrate(target, finish=True)
    check_refused(source.promote, source.cancel_demotion)


def test_advice_for_a_demoted_source_makes_the_target_writable(source, target, bucket, command, tmp_path):
    source.migrate(target)
    assert "migrate --finish" in command("mirror", "demote", "data", "--store", tmp_path / "source").out
    source.migrate(target, finish=True)
    target.bucket("data").put("new", b"value")
    assert target.bucket("data").get("new") == b"value"


def test_forced_promotion_warns_about_the_migration(source, target, bucket, command, tmp_path):
    source.migrate(target)
    output = command("mirror", "promote", "data", "--force", "--yes", "--store", tmp_path / "target")
    assert "data takes part in a migration" in output.err
