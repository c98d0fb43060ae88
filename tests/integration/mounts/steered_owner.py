"""Runs the CLI with faults that last while a file of their name is in the directory `$FAULTS`."""

from __future__ import annotations

import os
from pathlib import Path

from blockstore.client.session import VolumeSession
from blockstore.codec.messages import ListKeys
from blockstore.errors import Unavailable
from blockstore_cli import main

FAULTS = Path(os.environ.get("FAULTS", ""))
real_call = VolumeSession.call


async def call(session: VolumeSession, op, *args, **kwargs):
    is_index_page = isinstance(op, ListKeys) and not op.prefix
    if (FAULTS / "no-owner").exists() or (is_index_page and (FAULTS / "no-index").exists()):
        (FAULTS / "refused").touch()
        raise Unavailable("The owner is unreachable.")
    return await real_call(session, op, *args, **kwargs)


if __name__ == "__main__":
    VolumeSession.call = call
    main.main()
