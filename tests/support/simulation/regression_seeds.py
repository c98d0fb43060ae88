"""Regression seeds of the full-cluster simulation.

A seed reproduces its scenario only until a change to the faults or workload alters the random draws.
"""

from __future__ import annotations

REGRESSION_SEEDS: dict[int, str] = {
    12: "a clone had no owner any more: a run that it shares had moved, and who began to own it did not look",
    15: "a client's chunk ended at a length that too few members had, and was to be repaired for ever",
    16: "a chunk stayed open for as long as its client was there, though one member never had it",
    1: "a node did not start again when a sector of its vote file could not be read",
    451561132: "a run's chunk ended where a disk that had lost a write said, below what the run needs",
    955656876: "a clone looked so rarely for what it needs that it knew too few fragments that had moved",
    4: "a node was called free to stop and to go though its disk, which had failed a read, had the last copy",
    8: "the same; and an owner did not say whom it needs when it had not heard that a node was back",
    631030793: "a takeover kept what one disk alone had of an erasure-coded chunk: all said that it was lost",
    632154402: "a disk lost its header of the journal's chunk, said it had none, and the chunk ended empty",
    10000: "a fragment whose seal was on its way to a slow disk was called damaged by scrubbing",
    2: "a disk whose first listing failed waited for all other disks, and status understated the redundancy",
    57: "the oracle took a moment for calm in which a slow link had made one of three voters fall silent",
}
"""The bug that each seed found."""

RETIRING_SEEDS: dict[int, str] = {
    4: "the oracle missed a fragment that was repaired onto a node just before the node was stopped",
    593: "the oracle expected exact reports while connection resets kept a new owner from listing a disk",
}
"""The bug that each seed found with `settings.RETIRING`."""

RETIRING_COVERAGE_SEEDS = (59, 593)
"""Seeds that, between them, retire a journal chunk and a packed chunk with `settings.RETIRING`."""

REGRESSION_SEED = 12
"""The seed that `make test` runs. Each costs several CPU seconds, so the others are integration tests."""
