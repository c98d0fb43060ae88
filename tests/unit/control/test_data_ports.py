"""When failed probes count as an unreachable data port."""

from __future__ import annotations

from blockstore.control.health.data_ports import find_blocked_ports
from blockstore.control.health.impairments import ProbeHistory
from blockstore.control.health.safety import NodeReport
from blockstore.ids import NodeId

ONE, TWO, THREE = NodeId(1), NodeId(2), NodeId(3)


def test_only_repeated_and_lasting_failures_are_reported() -> None:
    history = ProbeHistory()
    history.record_failure(TWO, 0.0, 60.0)
    history.record_failure(THREE, 60.0, 60.1)
    history.record_failure(THREE, 60.6, 60.7)
    assert history.unreachable == ()
    history.record_failure(THREE, 61.2, 63.2)
    assert history.unreachable == (THREE,)


def test_failures_are_forgotten_when_the_node_goes_down() -> None:
    history = ProbeHistory()
    history.record_failure(TWO, 0.0, 2.0)
    history.retain([THREE])
    history.record_failure(TWO, 60.0, 62.0)
    assert history.unreachable == ()


def test_reports_about_down_nodes_and_cut_links_are_ignored() -> None:
    reported = {ONE: NodeReport(unreachable=(THREE,)), TWO: NodeReport(unreachable=(THREE,))}
    assert find_blocked_ports({ONE, TWO, THREE}, reported, ()) == {THREE: [ONE, TWO]}
    assert find_blocked_ports({ONE, TWO, THREE}, reported, {(TWO, THREE)}) == {THREE: [ONE]}
    assert find_blocked_ports({ONE, THREE}, reported, ()) == {THREE: [ONE]}
    assert find_blocked_ports({ONE, TWO}, reported, ()) == {}
