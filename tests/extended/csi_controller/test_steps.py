"""Crashes and a second controller, between every two steps of every call that changes something."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from itertools import count

import pytest

from blockstore import Store
from blockstore.errors import Unavailable
from blockstore.gateway.csi.errors import CsiError, StatusCode
from blockstore.ids import MiB
from tests.support.csi_controller import (
    READ_ONLY,
    Sidecars,
    create_source,
    interleave,
    open_handle,
    record_names,
    snapshot_names,
    tree_names,
)


@dataclass
class Scene:
    """A call that a test interrupts, and a check of its effect that also deletes what remains."""

    call: Callable[[Sidecars], object]
    finish: Callable[[], None]


def creating(kind: str) -> Callable[[Store, Sidecars], Scene]:
    def prepare(store: Store, sidecars: Sidecars) -> Scene:
        source = create_source(store, sidecars)
        snapshot = sidecars.snapshot("snapshot", source).snapshot_id
        options = {
            "empty": {},
            "restored": {"snapshot": snapshot},
            "cloned": {"volume": source},
            "read-only": {"snapshot": snapshot, "mode": READ_ONLY},
        }[kind]

        def finish() -> None:
            [volume] = set(sidecars.volume_ids()) - {source}
            assert sidecars.create("claim", **options).volume_id == volume
            assert store.file_tree(volume.partition("@")[0]).usage().quota_bytes == MiB
            assert open_handle(store, volume).exists("/file") == (kind != "empty")
            assert len(snapshot_names(store, source)) == 1
            sidecars.delete(volume)
            sidecars.delete_snapshot(snapshot)
            sidecars.delete(source)

        return Scene(lambda caller: caller.create("claim", **options), finish)

    return prepare


def refusing_a_small_clone(store: Store, sidecars: Sidecars) -> Scene:
    source = create_source(store, sidecars)
    store.file_tree(source).write("/large", b"x" * 100_000)

    def call(caller: Sidecars) -> None:
        try:
            caller.create("claim", 1, volume=source)
        except CsiError as error:
            if error.code != StatusCode.OUT_OF_RANGE:
                raise

    def finish() -> None:
        assert snapshot_names(store, source) == []
        sidecars.delete(source)

    return Scene(call, finish)


def snapshotting(store: Store, sidecars: Sidecars) -> Scene:
    source = create_source(store, sidecars)

    def finish() -> None:
        [snapshot] = sidecars.snapshot_ids()
        assert open_handle(store, snapshot).read("/file") == b"data"
        sidecars.delete_snapshot(snapshot)
        sidecars.delete(source)

    return Scene(lambda caller: caller.snapshot("snapshot", source), finish)


def expanding(store: Store, sidecars: Sidecars) -> Scene:
    source = create_source(store, sidecars)

    def finish() -> None:
        assert store.file_tree(source).usage().quota_bytes == 2 * MiB
        sidecars.delete(source)

    return Scene(lambda caller: caller.expand(source, 2 * MiB), finish)


def deleting(store: Store, sidecars: Sidecars) -> Scene:
    source = create_source(store, sidecars)
    return Scene(lambda caller: caller.delete(source), lambda: None)


def deleting_the_last_snapshot(store: Store, sidecars: Sidecars) -> Scene:
    source = create_source(store, sidecars)
    snapshot = sidecars.snapshot("snapshot", source).snapshot_id
    sidecars.delete(source)
    return Scene(lambda caller: caller.delete_snapshot(snapshot), lambda: None)


SCENES = {
    **{f"create-{kind}": creating(kind) for kind in ("empty", "restored", "cloned", "read-only")},
    "refuse": refusing_a_small_clone,
    "snapshot": snapshotting,
    "expand": expanding,
    "delete": deleting,
    "delete-last-snapshot": deleting_the_last_snapshot,
}


@pytest.mark.parametrize("name", SCENES)
def test_successor_finishes_after_a_crash_at_any_step(
    embedded: Store, sidecars: Sidecars, rival: Sidecars, name: str
) -> None:
    for n_steps in count():
        scene, steps = SCENES[name](embedded, rival), count()

        def lose_store(step: str, steps: count[int] = steps, n_steps: int = n_steps) -> None:
            if next(steps) >= n_steps:
                raise Unavailable(f"The store is unreachable from {step} on.")

        sidecars.before_step = lose_store
        code = None
        try:
            scene.call(sidecars)
        except CsiError as error:
            code = error.code
        was_interrupted = next(steps) > n_steps
        assert code == (StatusCode.UNAVAILABLE if was_interrupted else None)
        if was_interrupted:
            scene.call(rival)
        scene.finish()
        assert tree_names(embedded) == record_names(embedded) == []
        if not was_interrupted:
            break
    assert n_steps >= 4


@pytest.mark.parametrize("name", [name for name in SCENES if name != "refuse"])
def test_second_controller_makes_the_same_call_at_any_step(
    embedded: Store, sidecars: Sidecars, rival: Sidecars, name: str
) -> None:
    def run(step: int) -> bool:
        scene, results = SCENES[name](embedded, rival), list[object]()
        was_reached = interleave(
            sidecars,
            step,
            lambda: results.append(scene.call(rival)),
            lambda: results.append(scene.call(sidecars)),
        )
        assert results[0] == results[-1]
        scene.finish()
        assert tree_names(embedded) == record_names(embedded) == []
        return was_reached

    assert next(step for step in count() if not run(step)) >= 4
