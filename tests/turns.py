"""In what order `make test` runs the test files, and which worker runs which.

Most tests use real stores and daemons. They wait often, they have time limits, and what they started costs
processor time also while it idles: slowed down, they fail sooner and cost more. So a few workers run them at
full priority, and one, which yields (`nice`), fills the gaps with tests that only compute. Whoever has no
file of its kind left takes one of the other kind, so all workers end at about the same time. Each kind begins
with the files that take longest, which `longest.txt` lists: the end of `make test` says which those are."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

import pytest
from xdist.remote import Producer
from xdist.scheduler import LoadFileScheduling
from xdist.workermanage import WorkerController

N_WAITING = 3
"""Workers that begin with tests that wait. They are the first ones."""
COMPUTING = (
    "tests/test_", "tests/crash/test_crash_states.py", "tests/fuzz/", "tests/mutants/", "tests/properties/",
    "tests/simulation/", "tests/unit/chunk/", "tests/unit/consensus/", "tests/unit/control/",
    "tests/unit/kinds/", "tests/unit/placement/",
)  # fmt: skip
"""How the paths of tests begin that go by no real clock."""
LONGEST = Path(__file__).parent / "longest.txt"


def worker_number() -> int:
    """Of this process; 0 without workers."""
    return int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))


def yields() -> bool:
    return worker_number() >= N_WAITING


def order() -> Callable[[str], int]:
    """By which to sort test files, told by their path from the root."""
    places = {name: place for place, name in enumerate(LONGEST.read_text().split())}
    return lambda name: places.get(name, len(places))


class TwoKinds(LoadFileScheduling):
    def _assign_work_unit(self, node: WorkerController) -> None:
        waits = int(node.gateway.id.removeprefix("gw")) < N_WAITING
        for scope in self.workqueue:
            if scope.startswith(COMPUTING) != waits:
                self.workqueue.move_to_end(scope, last=False)
                break
        super()._assign_work_unit(node)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Producer) -> TwoKinds:
    return TwoKinds(config, log)
