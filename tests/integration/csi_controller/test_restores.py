"""Repeated restores, which nest clones."""

from __future__ import annotations

from functools import partial

from blockstore import Store
from blockstore.control.transactions.commands import BASES_MAX
from tests.support.csi_controller import Sidecars, create_source, retried, tree_names


def test_restores_continue_beyond_the_depth_limit(embedded: Store, sidecars: Sidecars) -> None:
    volume = create_source(embedded, sidecars)
    for number in range(BASES_MAX + 4):
        snapshot = sidecars.snapshot(f"snapshot-{number}", volume).snapshot_id
        sidecars.delete(volume)
        volume = retried(partial(sidecars.create, f"claim-{number}", snapshot=snapshot)).volume_id
        sidecars.delete_snapshot(snapshot)
        embedded.file_tree(volume).write(f"/file-{number}", b"data")
    assert tree_names(embedded) == [volume]
    assert len(embedded.file_tree(volume).scandir("/")) == BASES_MAX + 5
