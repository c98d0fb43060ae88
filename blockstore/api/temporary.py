"""The directory of a temporary store."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path
lazy from concurrent.futures import ThreadPoolExecutor

from blockstore.config import DISK_KEY_VARIABLES
from blockstore.runtime.machine.process_id import process_id
lazy from blockstore.daemon.setup.setup import init_embedded


@contextmanager
def temporary_directory() -> Generator[str]:
    """Create a directory and delete it afterward. A forked child leaves it to the parent."""
    path, creator = tempfile.mkdtemp(prefix="blockstore-"), process_id()
    try:
        if any(map(os.environ.get, DISK_KEY_VARIABLES)):  # `open` would refuse to create a plain store.
            with ThreadPoolExecutor() as thread:  # The setup runs its own event loop.
                thread.submit(init_embedded, [Path(path)]).result()
        yield path
    finally:
        if process_id() == creator:
            with suppress(FileNotFoundError):
                shutil.rmtree(path)
