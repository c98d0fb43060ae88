"""Baseline checks and trials that are recorded as they end, so that a later run omits them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import astuple

from tests.search.mutants.copies import SourceCopy
from tests.search.mutants.patch import Killer, Mutant
from tests.search.mutants.trial import MutantTrial, check_baseline, try_mutant
from tests.support.result_log import ResultLog


class MutantProgress:
    def __init__(self, log: ResultLog, seed: int, *, whole_suite: bool) -> None:
        self._log, self._seed, self._whole_suite = log, seed, whole_suite

    def has_baseline(self, killer: Killer) -> bool:
        """Return True if the check is known to pass on the unmodified source."""
        return self._log.find_last(killer.text) == "passed"

    def run_baseline(self, batch: Sequence[Killer], copy: SourceCopy) -> str:
        """Return the output of the checks if one fails on the unmodified source, and otherwise ""."""
        if not (output := check_baseline(batch, copy, self._seed)):
            for killer in batch:
                self._log.record(killer.text, "passed")
        return output

    def run_trial(self, mutant: Mutant, copy: SourceCopy) -> MutantTrial:
        """Return the recorded verdict on a mutant, or try it. A trial without a verdict is not recorded."""
        if recorded := self._log.find_last(mutant.name):
            killer, seconds = recorded
            return MutantTrial(mutant, killer and Killer(*killer), seconds)
        trial = try_mutant(mutant, copy, whole_suite=self._whole_suite, seed=self._seed)
        # An interrupted check can fail because of the interruption.
        if not copy.is_abandoned.is_set() and not trial.problem:
            self._log.record(mutant.name, [trial.killer and astuple(trial.killer), trial.seconds])
        return trial
