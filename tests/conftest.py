"""What holds for all tests."""

from __future__ import annotations

import gc
import os
import signal
import time
from collections import Counter

import hypothesis
import pytest

from blockstore.daemon import local_cluster
from blockstore.daemon.main import OBJECTS_BEFORE_COLLECTION
from blockstore.runtime.machine.freed_memory import keep_freed_memory
from tests.drawn import drawn_number, is_make_test, leave_out
from tests.forked_daemons import Forks
from tests.turns import order, pytest_xdist_make_scheduler, worker_number, yields

__all__ = ["pytest_xdist_make_scheduler"]

N_SLOWEST = 25
N_WORKERS_MAX = 8
NICENESS = 10
"""A tenth of the share that others get."""
ZONE = "America/St_Johns"
"""Where tests run, unless `TZ` says where: no whole hours from UTC, and others in summer than in winter."""


FORKS = Forks()


def pytest_unconfigure() -> None:
    FORKS.close()


def pytest_configure(config: pytest.Config) -> None:
    """A shell lets what it runs in the background ignore Ctrl-C, and its children with it; tests press it."""
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:  # under nohup; a handler is not inherited
        signal.signal(signal.SIGHUP, lambda *_: None)
    os.environ.setdefault("TZ", ZONE)
    time.tzset()
    if yields():
        os.nice(NICENESS)
    os.nice = lambda _: 0  # a backup that a test makes in this process must not slow down all tests after it
    gc.set_threshold(OBJECTS_BEFORE_COLLECTION)
    keep_freed_memory()
    hypothesis.settings.register_profile(  # the machine may be busy with something else
        "busy", deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow]
    )
    hypothesis.settings.load_profile("busy")
    _take_own_ports()
    local_cluster.subprocess = FORKS  # type: ignore[assignment]


def _take_own_ports() -> None:
    """Clusters of tests that run beside each other draw their ports from different parts: a port is free
    when it is drawn, and taken seconds later."""
    n_ports = (local_cluster.PORTS_BELOW - local_cluster.PORTS_FROM) // N_WORKERS_MAX
    local_cluster.PORTS_FROM += worker_number() % N_WORKERS_MAX * n_ports
    local_cluster.PORTS_BELOW = local_cluster.PORTS_FROM + n_ports


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Files that take longest begin first, so that the processors end together."""
    place = order()
    items.sort(key=lambda item: place(item.location[0]))
    if "long" not in config.option.markexpr:
        leave_out(config, items, [item for item in items if item.get_closest_marker("long")])
    if is_make_test():
        leave_out(config, items, _out_of_turn(items))


def _out_of_turn(items: list[pytest.Item]) -> list[pytest.Item]:
    """Tests take turns with the others of their module, or with those whose mark has the same name."""
    groups: dict[str, list[pytest.Item]] = {}
    for item in items:
        if mark := item.get_closest_marker("turns"):
            groups.setdefault(mark.args[0] if mark.args else item.location[0], []).append(item)
    return [
        item
        for name, group in groups.items()
        for number, item in enumerate(group)
        if number != drawn_number(name) % len(group)
    ]


def pytest_collection_finish() -> None:
    """Modules and tests stay to the end: no search for garbage need look at them again."""
    gc.freeze()


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Where the time goes."""
    seconds = Counter[str]()
    for reports in terminalreporter.stats.values():
        for report in reports:
            if isinstance(report, pytest.TestReport):
                seconds[report.location[0]] += report.duration
    if sum(seconds.values()) > 60:
        slowest = ", ".join(f"{file} {took:.0f} s" for file, took in seconds.most_common(N_SLOWEST))
        terminalreporter.write_line(f"slowest: {slowest}")
