"""Logs the type and response size of a mount's reads to `$REQUEST_LOG`, also in a keeper's server."""

from __future__ import annotations

import os

import msgspec

from blockstore.client.owner_session import OwnerSession
from blockstore.client.reads.snapshot_reader import CachedSnapshotReader
from blockstore.gateway.fuse.cache import inodes

call, read_versions = OwnerSession.call, CachedSnapshotReader.read_versions


async def metered_call(session, op, *args):
    response = await call(session, op, *args)
    is_for_index = getattr(op, "with_extents", False)
    if (kind := type(op).__name__).startswith(("Lookup", "ListKeys")) and not is_for_index:
        n_bytes = len(msgspec.msgpack.encode(response.message)) + len(response.payload)
        os.write(LOG, f"{kind} {n_bytes}\n".encode())
    return response


async def metered_read_versions(*args):
    values = await read_versions(*args)
    os.write(LOG, f"indexed {sum(map(len, values))}\n".encode())
    return values


if __name__ == "sitecustomize":
    LOG = os.open(os.environ["REQUEST_LOG"], os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    OwnerSession.call, CachedSnapshotReader.read_versions = metered_call, metered_read_versions
    inodes.TRUST_SECONDS = 3_600.0  # the counts must not depend on the machine's load
