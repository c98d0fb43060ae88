"""Runs the CLI so that a closed file is released between the commit of its removal and the reply."""

from __future__ import annotations

import trio

from blockstore.gateway.fuse.handlers.files import FileHandlers
from blockstore.gateway.fuse.handlers.namespace import NamespaceHandlers
from blockstore.gateway.fuse.protocol import FuseRequest
from blockstore_cli import main

release, finish_unlink = FileHandlers._release, NamespaceHandlers._finish_unlink
removals, releases = trio.Semaphore(0), trio.Semaphore(0)


async def release_after_removal(handlers: FileHandlers, r: FuseRequest) -> bytes:
    await removals.acquire()
    reply = await release(handlers, r)
    releases.release()
    return reply


async def finish_after_release(handlers: NamespaceHandlers, path, *, was_open: bool) -> None:
    assert was_open
    removals.release()
    await releases.acquire()
    await finish_unlink(handlers, path, was_open=was_open)


if __name__ == "__main__":
    FileHandlers.release_now = lambda handlers, r: None
    FileHandlers._release = release_after_removal
    NamespaceHandlers._finish_unlink = finish_after_release
    main.main()
