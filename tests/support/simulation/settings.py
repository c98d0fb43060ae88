"""Random overrides of the product's limits and timings, which make rare events frequent.

A setting is a module constant. It is patched in every `blockstore` module that has the name, and in argument
defaults, until the seed ends.
"""

from __future__ import annotations

import pkgutil
import random
import sys
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from importlib import import_module
from typing import Any

from blockstore.ids import KiB, MiB
from blockstore.volume.journal.checkpoint import CheckpointState
from blockstore.volume.journal.owner import OwnerCore
from blockstore.volume.lsm.block_cache import BlockCache
from blockstore.volume.lsm.compaction import n_to_merge
from blockstore.volume.lsm.run_builder import RunBuilder
from blockstore.volume.lsm.versioned_map import VersionedMap

CHOICES: dict[str, Sequence[int | float]] = {
    "INLINE_BYTES_MAX": (256, 2 * KiB, 16 * KiB),
    "CHUNK_BYTES_MAX": (96 * KiB, 256 * KiB, 1 * MiB),
    "APPEND_BYTES_MAX": (64 * KiB, 4 * MiB),
    "SHARD_UNIT_BYTES": (4 * KiB, 32 * KiB, 1 * MiB),
    "JOURNAL_BATCHES_IN_FLIGHT": (1, 2, 4, 8),
    "JOURNAL_BATCH_BYTES_MAX": (4 * KiB, 1 * MiB),
    "BATCH_RECORDS_MAX": (1, 3, 1_000),
    "CHECKPOINT_JOURNAL_BYTES": (20 * KiB, 100 * KiB, 1 * MiB),
    "RUNS_MAX": (2, 24),
    "RUNS_PER_SIZE": (2, 4),
    "SMALL_KEYS": (3, 100_000),
    "RUN_BLOCK_BYTES": (1, 300, 2 * KiB),
    "BLOCK_CACHE_BYTES": (0, 2 * KiB, 64 * MiB),
    "CACHED_KEYS_MAX": (0, 3, 250_000),
    "VALUE_FRACTION": (0, 0.00016, 0.3),
    "REPLAY_WINDOW_BYTES": (64 * KiB, 4 * MiB),
    "RAFT_SNAPSHOT_ENTRIES": (10, 40, 10_000),
    "RAFT_TRAILING_ENTRIES": (0, 5, 1_000),
    "RAFT_APPENDS_IN_FLIGHT": (1, 16),
    "MOVES_MAX": (1, 32),
    "LOOKUP_KEYS_MAX": (3, 256),
    "CLEANUP_SECONDS": (0.3, 2.0),
    "GATHER_SECONDS": (0.02, 0.2),
    "INDEXES_MAX": (1, 1_024),
    "CHECKPOINT_POLL_SECONDS": (0.05, 0.5),
    "PACK_POLL_SECONDS": (0.1, 0.5, 2.0),
    "PACK_RETRY_SECONDS": (0.5, 5.0),
    "RETIRED_JOURNAL_BYTES_MIN": (1, 20 * KiB, 200 * KiB),
    "GAIN_BYTES_MIN": (1, 20 * KiB, 200 * KiB),
    "ROUND_BYTES_MAX": (50 * KiB, 256 * MiB),
    "MOVES_PER_RECORD": (1, 3, 500),
    "KEYS_PER_REQUEST": (2, 2_000),
    "LOST_AFTER_SECONDS": (1.5, 4.0, 600.0),
    "LOST_AFTER_SECONDS_URGENT": (1.0, 60.0),
    "DISKS_SECONDS": (0.1, 1.0),
    "EXAMINE_SECONDS": (1.0, 10.0, 3_600.0),
    "TASKS_PER_DISK": (1, 2),
    "PAUSE_SECONDS": (0.2, 5.0),
    "PAGE_FRAGMENTS": (1, 1_000),
    "FOREIGN_SECONDS": (0.5, 10.0),
    "READ_LEASE_SECONDS": (0.02, 0.3),
    "IDLE_BEFORE_LEASE_SECONDS": (0.05, 1.0),
    "BALANCE_SECONDS": (1.0, 30.0),
    "INDEX_PART_BLOCKS": (2, 32_768),
    "LEAD_BYTES_MIN": (1, 256 * MiB),
    "MERGE_IDLE_SECONDS": (0.3, 10.0),
    "READS_BEFORE_LOCATE": (1, 4),
    "CHECKPOINT_JOURNAL_CHUNKS": (2, 8),
    "VOLUME_RECORD_BYTES_MAX": (0, 28 * KiB),
    "MEMTABLE_FRACTION": (0.0001, 0.18),
    "KEY_FRACTION": (0.00002, 0.12),
    "QUEUE_FRACTION": (0.0005, 0.09),
    "SLICE_ITEMS": (2, 1_000),
    "SPLIT_BYTES_MIN": (0, 64 * KiB),
    "SPLIT_ITEMS": (2, 1_000),
    "LOAD_WINDOW_BYTES": (1 * KiB, 4 * MiB),
}
"""Candidate values. They include the production value unless it is too large to matter in a short run."""

HIBERNATION_CHOICES: dict[str, Sequence[int | float]] = {
    "HIBERNATE_AFTER_SECONDS": (0.0, 0.5, 2.0),
    "HIBERNATION_CHECK_SECONDS": (0.2, 1.0),
    "SESSION_IDLE_SECONDS": (3.0, 6.0, 120.0),
    "VIEW_SECONDS": (5.0, 60.0),
    "WAKES_MAX": (1, 32),
    "TAKEOVERS_MAX": (1, 2),
    "SPREAD_VOLUMES_MAX": (1, 4),
    "OWNERS_STABLE_SECONDS": (0.0, 1.0),
    "BUSY_RESIDENCE_SECONDS": (0.0, 600.0),
    "FLOOR_ROUND_SECONDS": (0.05, 1.0),
    "FLOOR_REST_SECONDS": (0.0, 8.5),
}
"""Settings that every seed overrides. Open sessions and views keep a volume awake until they expire."""

RELAYED: dict[str, int | float] = {"ALL_TO_ALL_NODES_MAX": 1, "BRIEFS_PER_SUMMARY": 2, "PORTS_PER_ROUND": 2}
"""Settings with which a small cluster relays heartbeats like a large one."""

FORWARDING: dict[str, int | float] = {"FORWARDED_BYTES_MIN": 4 * KiB, "FORWARDED_SLICE_BYTES_MIN": 4 * KiB}
"""Settings with which members forward the small appends of a seed."""

RETIRING: dict[str, int | float] = {"PINNED_BYTES_MIN": 1, "RETIRE_IDLE_SECONDS": 0.2}
"""Settings with which owners seal their mostly dead journal and packing chunks in every short pause."""

DEFAULTS: tuple[tuple[Any, int, str], ...] = (
    (OwnerCore.__init__, 0, "CHUNK_BYTES_MAX"),
    (OwnerCore.__init__, 1, "SESSION_IDLE_SECONDS"),
    (VersionedMap.__init__, 0, "CACHED_KEYS_MAX"),
    (BlockCache.__init__, 0, "BLOCK_CACHE_BYTES"),
    (RunBuilder.__init__, 0, "RUN_BLOCK_BYTES"),
    (CheckpointState.begin, 0, "RUN_BLOCK_BYTES"),
    (n_to_merge, 0, "SMALL_KEYS"),
    (n_to_merge, 1, "RUNS_PER_SIZE"),
)
"""Argument defaults to patch: function, index of the default, and setting."""

K_MAX = 4
"""Most data shards of any policy in use. A chunk must fit more than one stripe."""
CHANGED_SHARE = 0.5
"""Fraction of settings that a seed overrides."""


def draw(rng: random.Random) -> dict[str, int | float]:
    """Draw a seed's settings.

    Every setting consumes draws even if unused, so a new one changes only itself.
    """
    drawn: dict[str, int | float] = {}
    for name, values in CHOICES.items():
        is_drawn, value = rng.random() < CHANGED_SHARE, rng.choice(values)
        if is_drawn:
            drawn[name] = value
    return _made_to_fit(drawn)


def draw_hibernation(rng: random.Random) -> dict[str, int | float]:
    """Draw the settings that let volumes hibernate within a seed."""
    return {name: rng.choice(values) for name, values in HIBERNATION_CHOICES.items()}


def _made_to_fit(drawn: dict[str, int | float]) -> dict[str, int | float]:
    """Cap the settings so that a batch fits in an append and many batches fit in a chunk."""

    def cap(name: str, default: int, most: float) -> None:
        if drawn.get(name, default) > most:
            drawn[name] = most

    chunk = drawn.get("CHUNK_BYTES_MAX", 64 * MiB)
    cap("APPEND_BYTES_MAX", 4 * MiB, chunk)
    append = drawn.get("APPEND_BYTES_MAX", 4 * MiB)
    cap("SHARD_UNIT_BYTES", MiB, min(append, chunk // (2 * K_MAX)))
    cap("JOURNAL_BATCH_BYTES_MAX", MiB, append // 8)
    cap("INLINE_BYTES_MAX", 128 * KiB, append // 8)
    return drawn


# A module that is first imported during a scenario would keep that scenario's settings.
for found in pkgutil.walk_packages(import_module("blockstore.volume").__path__, "blockstore.volume."):
    import_module(found.name)


@contextmanager
def applied(settings: dict[str, int | float]) -> Generator[None]:
    """Override the settings in all modules for the duration of the block."""
    former: list[tuple[object, str, object]] = []
    defaults = [(function, function.__defaults__) for function, _, _ in DEFAULTS]
    modules = [module for name, module in sorted(sys.modules.items()) if name.startswith("blockstore.")]
    try:
        for name, value in settings.items():
            holders = [module for module in modules if name in vars(module)]
            assert holders, f"{name} is a constant of no module"
            for module in holders:
                former.append((module, name, vars(module)[name]))
                setattr(module, name, value)
        for function, index, name in DEFAULTS:
            if name in settings:
                values: list[Any] = list(function.__defaults__ or ())
                values[index] = settings[name]
                function.__defaults__ = tuple(values)
        yield
    finally:
        for function, default in defaults:
            function.__defaults__ = default
        for holder, name, before in reversed(former):
            setattr(holder, name, before)
