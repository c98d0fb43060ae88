"""What the fixed seeds of the full-cluster simulation must cover.

Any change to the messages alters what a seed does, so a seed can stop covering a rare event.
"""

from __future__ import annotations

from unittest.mock import patch

from blockstore.volume.chunks.entry import PACKED
from blockstore.volume.chunks.table import JOURNAL, ChunkEntry
from blockstore.volume.maintenance import packing, tasks
from tests.support.simulation.plan import ALL_KINDS
from tests.support.simulation.report import SeedTotals
from tests.support.simulation.seed import SeedOutcome, run_seed
from tests.support.simulation.settings import RETIRING

COVERING_SEEDS = (748, 1642, 3138, 3787, 4498, 553, 29)
"""Together they inject every kind of fault. Seed 29 has machines with several nodes."""

RETIRING_COVERAGE_SEEDS = (59, 593)
"""Together they retire a journal chunk and a packed chunk with `settings.RETIRING`."""

RETIRED_PURPOSES = frozenset({JOURNAL, PACKED})

SEARCH_ADVICE = "Find seeds for COVERING_SEEDS with `python -m tests.search.simulation --cover 1-200`."
SEARCH_RETIRING_ADVICE = (
    "Find a seed for RETIRING_COVERAGE_SEEDS with `python -m tests.search.simulation --cover-retiring 1-200`."
)


def find_gaps(total: SeedTotals) -> set[str]:
    """Return the fault kinds, fault effects and checker counters that are still zero."""
    counters = (*total.fault_effects.items(), *total.seen.items())
    return {label for label, n in counters if not n} | {kind for kind in ALL_KINDS if not total.faults[kind]}


def run_retiring_seed(seed: int) -> tuple[SeedOutcome, set[str]]:
    """Run a seed with `RETIRING`. Return its outcome and the purposes of the chunks that were retired."""
    purposes = set[str]()

    def pins_garbage(entry: ChunkEntry | None, written_bytes: int = 0) -> bool:
        is_wasteful = packing.pins_garbage(entry, written_bytes)
        if entry is not None and is_wasteful:
            purposes.add(entry.purpose)
        return is_wasteful

    with patch.object(tasks, "pins_garbage", pins_garbage):
        return run_seed(seed, overrides=RETIRING), purposes
