"""The commands that list lost writes, cancel a demotion and detach a volume."""

from __future__ import annotations

import pytest

from blockstore.client.session import VolumeSession
from blockstore.errors import InvalidRequest, NotFound
from blockstore.mirroring.copying.window import Window
from blockstore.mirroring.peers import run_under_trio
from blockstore.mirroring.volumes.pair_driver import force_promote, form_pair, promote, sync_pair
from tests.support.command_line import command
from tests.support.embedded_store import directory, select_store, store

__all__ = ["command", "directory", "select_store", "store"]


def run(store, kind: str, step, *names: str, **options) -> None:
    async def work(cluster):
        await step(*(VolumeSession(cluster, name, kind) for name in names), **options)

    store._bridge.run(lambda opened: run_under_trio(opened._cluster, work))


def mirror(store, kind: str, source: str, copy: str) -> None:
    store._bridge.run(lambda it: it._control(it._creation(copy, kind, None, None, exist_ok=False), 60))
    run(store, kind, form_pair, source, copy)
    run(store, kind, sync_pair, source, copy, window=Window())


@pytest.mark.parametrize(
    ("kind", "field", "lost"), [("bucket", "name", "2"), ("tree", "name", "/2"), ("block", "offset", 2 << 20)]
)
def test_lost_writes_lists_only_uncopied_changes_after_a_failback(store, command, kind, field, lost) -> None:
    def write(name: str, number: int) -> None:
        if kind == "block":
            store.block_device(name, writable=True).write(number << 20, b"x" * 4096)
        else:
            (store.bucket(name).put if kind == "bucket" else store.file_tree(name).write)(str(number), b"x")

    old, new = f"old-{kind}", f"new-{kind}"
    if kind == "block":
        store.create_block_device(old, 8 << 20)
    else:
        (store.create_bucket if kind == "bucket" else store.create_file_tree)(old)
    write(old, 1)
    mirror(store, kind, old, new)
    write(old, 2)
    run(store, kind, force_promote, new)
    write(new, 3)
    run(store, kind, sync_pair, new, old, window=Window())
    store.demote(new)
    run(store, kind, promote, new, old, window=Window())
    run(store, kind, sync_pair, old, new, window=Window())
    lines = command("mirror", "lost-writes", old, "--json").lines()
    assert [line[field] for line in lines if field in line] == [lost]
    command({"tree": "fs"}.get(kind, kind), "snapshot", "delete", f"{old}@diverged-1-base", "--yes")
    without_base = command("mirror", "lost-writes", old, "--json").lines()
    assert (without_base[0], len(without_base)) == (lines[0], len(lines) + 1)
    command("mirror", "lost-writes", new, code=NotFound.exit_code)


def test_demotion_is_canceled_and_mirror_is_detached(store, command) -> None:
    store.create_bucket("source")
    mirror(store, "bucket", "source", "copy")
    command("mirror", "demote", "source")
    command("mirror", "cancel-demotion", "source")
    command("mirror", "detach", "copy", code=InvalidRequest.exit_code)
    assert store.role("copy") == "mirror"
    command("mirror", "detach", "copy", "--yes")
    assert (store.role("source"), store.role("copy")) == ("primary", None)
