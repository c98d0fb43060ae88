"""What every process does first that runs as a service: nodes and doors."""

from __future__ import annotations

import logging
import os
import resource
import sys

from blockstore.errors import InvalidRequest

DESCRIPTORS_WANTED = 16_384


def begin_logging(level: str = "INFO") -> None:
    """Log to stderr, at the `level` unless `BLOCKSTORE_LOG` names another."""
    level = os.environ.get("BLOCKSTORE_LOG", level)
    if level not in logging.getLevelNamesMapping():
        raise InvalidRequest(f"BLOCKSTORE_LOG is {level!r}; it may be DEBUG, INFO, WARNING or ERROR.")
    logging.basicConfig(
        level=level, stream=sys.stderr, format="%(asctime)s %(levelname)s %(name)s %(message)s"
    )


def raise_descriptor_limit() -> None:
    """A node of many disks and clients holds more files than a shell's usual 1,024 (KILLERS 14)."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = DESCRIPTORS_WANTED if hard == resource.RLIM_INFINITY else min(DESCRIPTORS_WANTED, hard)
    if soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
