"""The conditions under which the control plane deletes an archived volume and reserves its name."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from blockstore.codec.files.control_record import Transaction
from blockstore.codec.messages import ArchiveView, ChangeArchive
from blockstore.control.transactions import commands
from blockstore.control.transactions.archives import change_archive
from blockstore.errors import AlreadyExists, NotFound, PreconditionFailed, TransactionConflict
from blockstore.ids import VolumeId
from tests.unit.control import test_recovery as recovery

LOGS = ArchiveView("logs", "bucket", "archiving", "/vault", "id", "logs.archive-1", VolumeId(1), "archives/a")


class ArchiveHarness:
    """A control plane state with the bucket `logs`."""

    def __init__(self) -> None:
        self.cluster = recovery.cluster("logs")
        self.views = self.cluster.views

    def build(self, action: str, archive: ArchiveView = LOGS) -> Transaction | None:
        return change_archive(
            self.views, (), ChangeArchive(action, archive, self.cluster.requests.next()), 1.0
        )

    def change(self, *actions: str) -> None:
        for action in actions:
            self.cluster.apply(self.build(action))


def test_commit_deletes_the_volume_and_reserves_its_name() -> None:
    state = ArchiveHarness()
    state.change("begin", "commit")
    assert state.views.volume_by_name("logs") is None
    with pytest.raises(AlreadyExists):
        commands.create_volume(
            state.views, (), name="logs", kind="bucket", policy="", exist_ok=True, created=1.0,
            request=state.cluster.requests.next(),
        )  # fmt: skip


def test_canceled_archive_cannot_be_committed() -> None:
    state = ArchiveHarness()
    state.change("begin")
    commit = state.build("commit")
    state.change("forget")
    with pytest.raises(TransactionConflict):
        state.cluster.apply(commit)
    with pytest.raises(PreconditionFailed):
        state.build("commit")


def test_committed_archive_cannot_be_canceled() -> None:
    state = ArchiveHarness()
    state.change("begin", "commit")
    with pytest.raises(PreconditionFailed):
        state.build("forget")


def test_delayed_client_cannot_commit_a_later_archive() -> None:
    state = ArchiveHarness()
    state.change("begin")
    with pytest.raises(NotFound):
        state.build("commit", replace(LOGS, backup_name="logs.archive-0"))
