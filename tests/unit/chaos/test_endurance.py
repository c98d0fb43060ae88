"""The endurance test's rule for the growth of resources, and its report."""

import json
from contextlib import ExitStack
from subprocess import PIPE, Popen
from unittest.mock import Mock

import pytest

from blockstore.codec.files.control_record import SnapshotContent, SnapshotItem
from blockstore.control.state.audit_trail import EVENTS_MAX
from blockstore.control.state.machine import ControlState
from blockstore.node.disk.slots_driver import file_name
from chaos.endurance.blackouts import BlackoutLog
from chaos.endurance.growth import SLACK, find_growth
from chaos.endurance.profile import EnduranceProfile
from chaos.endurance.report import EnduranceReport
from chaos.endurance.sampler import count_descriptors, measure_control_state

SECONDS = 3600


def sample(function):
    return [(at, function(at)) for at in range(0, SECONDS, 5)]


STEADY = {quantity: sample(lambda _: 100) for quantity in SLACK}


@pytest.mark.parametrize("quantity", SLACK)
def test_leak_of_one_subject_is_found(quantity):
    leaking = {f"{quantity}: gateway": sample(lambda at: SLACK[quantity] * (5 + at / 500))}
    [problem] = find_growth(STEADY | leaking, SECONDS)
    assert problem.startswith(f"{quantity}: gateway")


@pytest.mark.parametrize(
    "function",
    [
        lambda at: min(at, 1200),
        lambda at: 9000 if 3000 < at < 3300 else 100,
        lambda at: 1000 + 100 * (at > 2400),
    ],
    ids=["warm-up", "repair", "a tenth"],
)
def test_bounded_use_passes(function):
    assert find_growth(STEADY | {"files": sample(function)}, SECONDS) == []


def test_unmeasured_quantity_fails():
    assert len(find_growth({}, SECONDS)) == len(SLACK)
    assert len(find_growth(STEADY | {"files": STEADY["files"][:400]}, SECONDS)) == 1


def test_report_marks_each_fault_in_each_plot(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    report = EnduranceReport(
        1, EnduranceProfile(), problems=["<b>"], events=[(60, "kill"), (90, "cut")], series=STEADY
    )
    report.write()
    page = (report.directory / "report.html").read_text()
    assert (page.count("<polyline"), page.count("<line"), page.count("<b>")) == (
        len(SLACK),
        2 * len(SLACK),
        0,
    )
    assert json.loads((report.directory / "report.json").read_text())["problems"] == ["<b>"]


def test_only_two_descriptors_of_an_existing_fragment_file_count_as_cached(tmp_path):
    (path := tmp_path / file_name(1)).parent.mkdir()
    with ExitStack() as stack:
        descriptors = [stack.enter_context(path.open("ab")).fileno() for _ in range(5)]
        process = stack.enter_context(
            Popen(["cat"], stdin=PIPE, stdout=PIPE, bufsize=0, pass_fds=descriptors)
        )
        process.stdin.write(b"x")
        assert process.stdout.read(1) == b"x"
        assert count_descriptors(process.pid) == (6, 2)
        path.unlink()
        assert count_descriptors(process.pid) == (8, 0)


def test_short_run_compares_only_descriptors_and_threads():
    problems = find_growth({quantity: sample(lambda at: at) for quantity in SLACK}, 180)
    assert [problem.split()[0] for problem in problems] == ["descriptors", "threads"]


def test_control_state_counts_logs_only_beyond_their_limits():
    def measure(folder, n_items):
        state, items = ControlState(), (SnapshotItem(f"{folder}{n:05}", b"x", 1) for n in range(n_items))
        state.restore(SnapshotContent(1, tuple(items), ()))
        return measure_control_state(state)

    assert measure("volume/", 2) == 26
    for folder, n_max in EVENTS_MAX.items():
        assert measure(folder, n_max) == 0 < measure(folder, n_max + 1)


def test_only_a_connection_during_a_blackout_may_fail(tmp_path):
    log, refused = BlackoutLog(tmp_path), OSError("backup exited with 75: Cannot connect to the store")
    log.toggle()
    with pytest.raises(OSError, match="other"):
        log.run(Mock(side_effect=[refused, OSError("other")]))
    log.toggle()
    with pytest.raises(OSError, match="Cannot connect"):
        log.run(Mock(side_effect=[refused, None]))
