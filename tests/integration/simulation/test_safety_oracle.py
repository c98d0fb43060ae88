"""The fault tolerance oracle detects false guarantees and false alarms."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

import pytest
import trio

from blockstore.control.health.safety import DataSafety
from tests.support.simulation.safety_oracle import (
    CALM_SECONDS,
    DEATH_SECONDS,
    UNKNOWN_SECONDS_MAX,
    Chunk,
    SafetyClaim,
    SafetyObservation,
    SafetyOracle,
    survives,
)
from tests.support.simulation.scenario import SimScenario, run

NODES = frozenset({1, 2, 3, 4})
STEP_SECONDS = 0.5


def copies(*nodes: int) -> Chunk:
    return 1, frozenset((node, shard) for shard, node in enumerate(nodes))


def test_survives_counts_tolerated_node_failures() -> None:
    assert [survives(copies(*nodes)) for nodes in ((), (1,), (1, 2), (1, 1), (1, 2, 3))] == [-1, 0, 1, 0, 2]
    shards = frozenset({(1, 0), (2, 1), (3, 2), (4, 3)})
    assert survives((2, shards)) == 2
    assert survives((2, frozenset({(1, 0), (2, 0), (3, 1)}))) == 0, "two have the same shard"


@dataclass
class OracleHarness:
    """A four-node cluster with one chunk, on which node 1 reports."""

    accused: list[str] = field(default_factory=list[str])
    now: float = 0.0
    unacknowledged: frozenset[str] = frozenset()
    strays: frozenset[tuple[str, int]] = frozenset()

    def __post_init__(self) -> None:
        self.check_images = SafetyOracle(self.accused.append)
        self.respond = SafetyClaim("node 1", 1, False, NODES, NODES, False, voters=NODES - {4})

    def hear(
        self, seconds: float, chunk: Chunk, running: frozenset[int] = NODES, **said: object
    ) -> list[str]:
        """Repeat one report for `seconds` and return the violations."""
        self.accused.clear()
        available = 1, frozenset(piece for piece in chunk[1] if piece[0] in running)
        until = self.now + seconds
        while self.now < until:
            self.now += STEP_SECONDS
            moment = SafetyObservation(
                self.now,
                running,
                {"c": available},
                {"c": available},
                {"c": chunk},
                change_marker=running,
                heard=running,
                is_calm=True,
                unacknowledged=self.unacknowledged,
                strays=self.strays,
            )
            self.check_images.observe_epoch(moment)
            self.check_images.check_claim(replace(self.respond, **said))
        return self.accused


@pytest.fixture
def court() -> OracleHarness:
    court = OracleHarness()
    assert not court.hear(10.0, copies(1, 2)), "the truth"
    return court


def test_report_may_reflect_a_return_before_a_simultaneous_failure(court: OracleHarness) -> None:
    """One of the two nodes was always down, but the reporter cannot know that immediately."""
    three = copies(1, 2, 3)
    court.hear(10.0, three, NODES - {3})
    assert not court.hear(
        DEATH_SECONDS - 2 * STEP_SECONDS, three, NODES - {2}, margin=2, may_stop=frozenset()
    )
    assert court.hear(2 * DEATH_SECONDS, three, NODES - {2}, margin=2, may_stop=frozenset())


def test_guarantee_may_lag_by_the_failure_detection_time(court: OracleHarness) -> None:
    assert not court.hear(DEATH_SECONDS, copies(1, 2), NODES - {2})
    assert "any 1 more nodes may fail, and c is lost then" in court.hear(1.0, copies(1, 2), NODES - {2})[0]


def test_a_new_chunk_may_not_be_known_yet(court: OracleHarness) -> None:
    court.check_images.observe_epoch(SafetyObservation(court.now, NODES, {}, {}, {}))
    assert not court.hear(DEATH_SECONDS, copies(1))
    assert court.hear(1.0, copies(1))


def test_last_holder_may_not_be_stopped_or_removed(court: OracleHarness) -> None:
    violations = court.hear(2 * DEATH_SECONDS, copies(3), margin=0)
    assert "node 1 says that node 3 may stop, and c is read from it only" in violations
    assert "node 1 says that node 3 may go, and nobody else has c" in violations


def test_unacknowledged_chunks_are_exempt_from_guarantees(court: OracleHarness) -> None:
    assert court.hear(2 * DEATH_SECONDS, copies(3))
    court.unacknowledged = frozenset({"c"})
    court.hear(2 * DEATH_SECONDS, copies(3))
    assert not court.hear(1.0, copies(3))


def test_offline_copy_permits_removal_but_not_stopping(court: OracleHarness) -> None:
    violations = court.hear(2 * DEATH_SECONDS, copies(3, 4), NODES - {4}, margin=0)
    assert set(violations) == {"node 1 says that node 3 may stop, and c is read from it only"}


def test_nothing_is_read_from_a_stray(court: OracleHarness) -> None:
    court.strays = frozenset({("c", 3)})
    assert not court.hear(2 * DEATH_SECONDS, copies(3, 4), NODES - {4}, margin=0)
    court.strays = frozenset({("c", 4)})
    assert court.hear(1.0, copies(3, 4), NODES - {4}, margin=0)


def test_voter_needed_for_quorum_may_not_stop(court: OracleHarness) -> None:
    violations = court.hear(2 * DEATH_SECONDS, copies(1, 4), NODES - {2}, may_stop=frozenset({3, 4}))
    assert set(violations) == {"node 1 says that node 3 may stop, and control needs it"}


def test_false_alarms_are_reported(court: OracleHarness) -> None:
    assert "only 0 more nodes may fail; 1 may" in court.hear(1.0, copies(1, 2), margin=0)[0]
    assert (
        "node 4 may not stop, and nothing needs it" in court.hear(1.0, copies(1, 2), may_stop=NODES - {4})[0]
    )
    assert "something is lost, and it is there" in court.hear(1.0, copies(1, 2), is_lost=True)[0]
    assert not court.hear(CALM_SECONDS, copies(1, 2), NODES - {4}, margin=0), "somebody has just died"


def test_unknown_fault_tolerance_is_allowed_only_briefly(court: OracleHarness) -> None:
    unknown = {"margin": None, "is_unknown": True, "may_stop": frozenset[int]()}
    assert not court.hear(UNKNOWN_SECONDS_MAX, copies(1, 2), **unknown)
    assert "does not know how safe the data is" in court.hear(1.0, copies(1, 2), **unknown)[0]


def test_nodes_that_always_report_safe_are_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    found: list[str] = []

    async def script(case: SimScenario) -> None:
        for _ in range(20):
            await trio.sleep(DEATH_SECONDS / 10)
            case.watch.check_safety()
        found.extend(case.watch.violations)

    run("replicated(1)", 3, script)
    assert not found
    monkeypatch.setattr(DataSafety, "volumes_needing", lambda *_: ())
    monkeypatch.setattr(DataSafety, "only_on", lambda *_: ())
    run("replicated(1)", 3, script)
    assert any("is read from it only" in violation for violation in found)
    assert any("nobody else has" in violation for violation in found)


def test_stray_does_not_allow_a_fault_to_erase_the_only_recorded_copy():
    chunks = {"moved": (1, frozenset({(1, 0), (2, 0)})), "copied": (1, frozenset({(1, 0), (3, 1)}))}
    seen = SafetyObservation(0.0, frozenset(), chunks, chunks, chunks, strays=frozenset({("moved", 1)}))
    assert seen.find_needed_nodes() == {2}
