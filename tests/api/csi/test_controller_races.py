"""Conflicting calls to one controller and to two."""

from __future__ import annotations

from contextlib import suppress
from itertools import count

import pytest

from blockstore import Store
from blockstore.errors import Unavailable
from blockstore.gateway.csi.errors import CsiError, StatusCode
from blockstore.ids import MiB
from tests.support.csi_controller import (
    Sidecars,
    create_source,
    fails_with,
    interleave,
    open_handle,
    record_names,
    tree_names,
)


@pytest.mark.parametrize("interrupted", ["snapshot", "deletion"])
def test_snapshot_that_races_with_a_deletion_fails_or_survives(
    embedded: Store, sidecars: Sidecars, rival: Sidecars, interrupted: str
) -> None:
    outcomes = set[bool]()

    def run(step: int) -> bool:
        source, taken = create_source(embedded, rival), list[str]()

        def take(caller: Sidecars) -> None:
            try:
                taken.append(caller.snapshot("snapshot", source).snapshot_id)
            except CsiError as error:
                if error.code != StatusCode.NOT_FOUND:
                    raise

        if interrupted == "snapshot":
            was_reached = interleave(sidecars, step, lambda: rival.delete(source), lambda: take(sidecars))
        else:
            was_reached = interleave(sidecars, step, lambda: take(rival), lambda: sidecars.delete(source))
        rival.delete(source)
        outcomes.add(bool(taken))
        for snapshot in taken:
            assert open_handle(embedded, snapshot).read("/file") == b"data"
            rival.delete_snapshot(snapshot)
        assert tree_names(embedded) == record_names(embedded) == []
        return was_reached

    next(step for step in count() if not run(step))
    assert outcomes == {False, True}


def test_snapshot_fails_if_the_deletion_has_already_listed_the_snapshots(
    embedded: Store, sidecars: Sidecars, rival: Sidecars
) -> None:
    source = create_source(embedded, rival)

    def stall_before_deleting(step: str) -> None:
        if step == "delete_tree":
            raise Unavailable("The request is still on its way.")

    def begin_deletion(step: str) -> None:
        if step == "take_snapshot":
            with suppress(CsiError):
                rival.delete(source)

    sidecars.before_step, rival.before_step = begin_deletion, stall_before_deleting
    with fails_with(StatusCode.NOT_FOUND):
        sidecars.snapshot("snapshot", source)


def test_late_calls_do_not_undo_what_happened_since(
    embedded: Store, sidecars: Sidecars, rival: Sidecars
) -> None:
    def create_and_use() -> None:
        volume = rival.create("claim").volume_id
        rival.expand(volume, 3 * MiB)
        embedded.file_tree(volume).chmod("/", 0o700)

    def run(step: int) -> bool:
        was_reached = interleave(
            sidecars,
            step,
            create_and_use,
            lambda: sidecars.expand(sidecars.create("claim").volume_id, 2 * MiB),
        )
        [tree] = map(embedded.file_tree, tree_names(embedded))
        if was_reached:
            assert (tree.usage().quota_bytes, tree.stat("/").st_mode & 0o777) == (3 * MiB, 0o700)
        rival.delete(tree.name)
        return was_reached

    assert next(step for step in count() if not run(step)) >= 4


def test_failing_creation_keeps_the_volume_that_another_controller_returned(
    embedded: Store, sidecars: Sidecars, rival: Sidecars
) -> None:
    source = create_source(embedded, rival)

    def finish_and_grow(step: str) -> None:
        if step == "fetch_used_bytes":
            volume = rival.create("claim", volume=source).volume_id
            rival.expand(volume, 4 * MiB)
            embedded.file_tree(volume).write("/large", b"x" * 2 * MiB)

    sidecars.before_step = finish_and_grow
    with fails_with(StatusCode.ABORTED):
        sidecars.create("claim", volume=source)
    assert embedded.file_tree(rival.create("claim", volume=source).volume_id).exists("/large")


def test_tree_that_replaces_a_volume_during_its_deletion_is_kept(embedded: Store, sidecars: Sidecars) -> None:
    volume = sidecars.create("claim").volume_id

    def replace_tree(step: str) -> None:
        if step == "delete_tree":
            embedded.delete_file_tree(volume)
            embedded.create_file_tree(volume)

    sidecars.before_step = replace_tree
    with fails_with(StatusCode.ABORTED):
        sidecars.delete(volume)
    assert tree_names(embedded) == [volume]


def test_concurrent_calls_for_one_volume_are_aborted(sidecars: Sidecars) -> None:
    volume = sidecars.create("claim").volume_id

    def call_meanwhile() -> None:
        for call in (
            lambda: sidecars.create("claim"),
            lambda: sidecars.delete(volume),
            lambda: sidecars.expand(volume, 3 * MiB),
        ):
            with fails_with(StatusCode.ABORTED):
                call()
        sidecars.create("other")

    assert interleave(sidecars, 0, call_meanwhile, lambda: sidecars.expand(volume, 2 * MiB))
    assert len(sidecars.volume_ids()) == 2
