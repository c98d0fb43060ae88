"""The errors that background work logs on a full store."""

from __future__ import annotations

from pathlib import Path

import pytest

from blockstore.errors import BlockStoreError
from blockstore.volume.journal.writer_driver import JournalDriver
from tests.support.node_harness import VOLUME, running


async def test_checkpoint_chunk_names_full_disks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The disks fill up before the journal notices it and releases the reserve."""
    async with running(tmp_path / "store") as embedded:
        await (await embedded.store.create_bucket("photos")).put("name", b"value")
        control, service = embedded.node.control, embedded.node.host.find_service(VOLUME)
        assert service is not None
        disks = frozenset(disk.disk for disk in control.views.disks_of(control.me))
        with monkeypatch.context() as patch:
            patch.setattr(JournalDriver, "update_is_full", lambda _: None)
            patch.setattr(type(control), "full_disks", lambda _: disks)
            with pytest.raises(BlockStoreError, match="No space left") as raised:
                await service._records.grant_run((), (), 0.0)
        assert raised.value.retry
