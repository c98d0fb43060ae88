"""Runs the CLI so that the release of an invalid SQLite index lasts until the next open has arrived."""

from __future__ import annotations

import trio

from blockstore.gateway.fuse.handlers.files import FileHandlers
from blockstore.gateway.fuse.operations import FuseDispatcher
from blockstore.gateway.fuse.protocol import HANDLE_IN, FuseOp, FuseRequest
from blockstore_cli import main

release, release_now, handle_now = FileHandlers._release, FileHandlers.release_now, FuseDispatcher.handle_now
opens: dict[int, trio.Event] = {}


def defer_release(handlers: FileHandlers, r: FuseRequest) -> bytes | None:
    if not handlers._state.wal_indexes.is_invalid_handle(*HANDLE_IN.unpack_from(r.body)):
        return release_now(handlers, r)
    opens[r.unique] = trio.Event()
    return None


async def release_after_open(handlers: FileHandlers, r: FuseRequest) -> bytes:
    if r.unique in opens:
        await opens[r.unique].wait()
        for _ in range(20):  # an open that does not wait ends within these steps
            await trio.lowlevel.checkpoint()
    return await release(handlers, r)


def note_open(dispatcher: FuseDispatcher, r: FuseRequest):
    if r.op == FuseOp.OPEN:
        for opened in opens.values():
            opened.set()
    return handle_now(dispatcher, r)


if __name__ == "__main__":
    FileHandlers.release_now = defer_release
    FileHandlers._release = release_after_open
    FuseDispatcher.handle_now = note_open
    main.main()
