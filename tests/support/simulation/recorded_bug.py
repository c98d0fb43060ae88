"""The record of a bug that a simulation seed has found."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class RecordedBug:
    """A fixed bug, and the names of the mutants that restore it.

    A seed reproduces its scenario only until a change alters the random draws. The mutants' killing tests
    construct the scenario directly, so they continue to detect the bug.
    """

    description: str
    mutants: tuple[str, ...]
