"""Runs the CLI as if another client created the file `raced` just after each lookup of that name."""

from __future__ import annotations

import errno

from blockstore.gateway.fuse.operations import FuseDispatcher
from blockstore.gateway.fuse.protocol import FuseOp, FuseRequest
from blockstore.models.tree_rules import refuse
from blockstore_cli import main

handle_now = FuseDispatcher.handle_now


def miss_lookup(dispatcher: FuseDispatcher, r: FuseRequest):
    if r.op == FuseOp.LOOKUP and r.body == b"raced\0":
        refuse(errno.ENOENT)
    return handle_now(dispatcher, r)


if __name__ == "__main__":
    FuseDispatcher.handle_now = miss_lookup
    main.main()
