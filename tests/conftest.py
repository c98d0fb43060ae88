"""Settings for all tests. `tests/support/tiers.py` decides when a test runs."""

from __future__ import annotations

import ctypes
import gc
import mmap
import os
import signal
import time
from collections.abc import Generator
from pathlib import Path

import hypothesis
import pytest

from blockstore.daemon import local_cluster
from blockstore.ids import MiB
from blockstore.runtime.loop.collector import GC_THRESHOLD
from blockstore.runtime.machine.malloc_tuning import keep_freed_memory
from tests.support.cached_stores import close_cached_stores
from tests.support.cpu_report import CpuReport
from tests.support.evidence import EvidenceKeeper
from tests.support.forked_daemons import DaemonForkServer
from tests.support.mounts.namespace import enter_mount_namespace
from tests.support.network_namespace import enter_network_namespace
from tests.support.paths import ROOT
from tests.support.seeds import SEED_VARIABLE
from tests.support.tiers import TIERS, find_tier, list_paths
from tests.support.watchdog import Watchdog

N_WORKERS_MAX = 8
RELEASED_CLUSTER_PORTS = range(17_438, 17_452)
"""Stored clusters of releases need these ports, which a server of the whole session must not take."""
FOLDERS_WITH_NETWORK = ("tests/system", "tests/search/long")
"""Their tests may install packages, or use the kernel's NBD client, so they keep the machine's network."""
ZONE = "America/St_Johns"
"""The default time zone of tests. It has daylight saving time, and its offset is no whole hour."""

GARBAGE_BYTES_MAX = 32 * MiB
_lowest_resident = 0  # bytes, since the last collection

FORKS = DaemonForkServer()
WATCHDOG = pytest.StashKey[Watchdog]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--tier",
        choices=TIERS,
        action="append",
        help="run only this tier, from the given paths or from all; may be repeated",
    )
    parser.addoption(
        "--evidence",
        type=Path,
        metavar="FOLDER",
        help="keep the nodes' logs of failed tests, and the stacks of slow ones, in FOLDER",
    )
    parser.addoption(
        "--cpu-report",
        type=Path,
        metavar="FILE",
        help="write the CPU time of every test file to FILE, and print the most expensive ones",
    )


def pytest_configure(config: pytest.Config) -> None:
    if hasattr(config, "workerinput"):
        _detach_from_terminal()
    else:
        config.stash[WATCHDOG] = Watchdog()
    if report_path := config.getoption("--cpu-report"):
        config.pluginmanager.register(CpuReport(report_path))
    # A shell makes background jobs ignore Ctrl-C, and their children with them. Tests send it.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:  # under nohup; a handler is not inherited
        signal.signal(signal.SIGHUP, lambda *_: None)
    os.environ.setdefault("TZ", ZONE)
    os.environ["AWS_EC2_METADATA_DISABLED"] = "true"  # No test may contact an instance metadata address.
    time.tzset()
    os.nice = lambda _: 0  # a backup that a test makes in this process must not slow down all tests after it
    gc.set_threshold(GC_THRESHOLD)
    keep_freed_memory()
    hypothesis.settings.register_profile(
        "blockstore",
        derandomize=SEED_VARIABLE not in os.environ,
        database=None,
        deadline=None,  # the machine may be busy with something else
        suppress_health_check=[hypothesis.HealthCheck.too_slow],
    )
    hypothesis.settings.load_profile("blockstore")
    if (tiers := config.getoption("--tier")) and config.args_source is not config.ArgsSource.ARGS:
        config.args = list(dict.fromkeys(str(ROOT / path) for tier in tiers for path in list_paths(tier)))
    enter_mount_namespace()
    if not any(folder in str(argument) for argument in config.args for folder in FOLDERS_WITH_NETWORK):
        enter_network_namespace()
    _take_own_ports()
    if folder := config.getoption("--evidence"):  # Its thread must start inside the namespaces.
        config.pluginmanager.register(EvidenceKeeper(folder))
    local_cluster.subprocess = FORKS  # type: ignore[assignment]


def _detach_from_terminal() -> None:
    """Keep Ctrl-C from this xdist worker and its children. The controller alone handles it."""
    os.setsid()
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # discards a pending one
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})


@pytest.hookimpl(wrapper=True)
def pytest_sessionstart(session: pytest.Session) -> Generator[None]:
    """Start xdist's workers with SIGINT blocked, so that it cannot interrupt their imports."""
    if not session.config.pluginmanager.has_plugin("dsession"):
        return (yield)
    session.config.pluginmanager.register(_KillWorkersOnInterrupt(session.config.stash[WATCHDOG]))
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
    try:
        return (yield)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


class _KillWorkersOnInterrupt:
    """Ends the workers immediately. xdist would let them run on for ten seconds."""

    def __init__(self, watchdog: Watchdog) -> None:
        self._watchdog = watchdog

    def pytest_keyboard_interrupt(self) -> None:
        self._watchdog.kill_processes()


def pytest_unconfigure(config: pytest.Config) -> None:
    FORKS.close()
    if WATCHDOG in config.stash:
        config.stash[WATCHDOG].kill_processes()


@pytest.fixture(scope="session", autouse=True)
def _private_cache_home(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Keep the indexes of mounted snapshots out of the user's home directory."""
    os.environ["XDG_CACHE_HOME"] = str(tmp_path_factory.mktemp("cache"))


@pytest.fixture(scope="module", autouse=True)
def _close_cached_stores() -> Generator[None]:
    yield
    close_cached_stores()


def _take_own_ports() -> None:
    """Give each worker its own range of ports, for runs without a network namespace."""
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    n_ports = (local_cluster.PORTS_BELOW - local_cluster.PORTS_FROM) // N_WORKERS_MAX
    local_cluster.PORTS_FROM += worker % N_WORKERS_MAX * n_ports
    local_cluster.PORTS_BELOW = local_cluster.PORTS_FROM + n_ports
    if local_cluster.PORTS_FROM < RELEASED_CLUSTER_PORTS.start < local_cluster.PORTS_BELOW:
        local_cluster.PORTS_BELOW = RELEASED_CLUSTER_PORTS.start


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    tiers = config.getoption("--tier")
    selected, others = [], []
    for item in items:
        is_selected = not tiers or find_tier(item) in tiers
        (selected if is_selected else others).append(item)
    config.hook.pytest_deselected(items=others)
    items[:] = selected


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol() -> Generator[object, object, object]:
    """Collect garbage after a test that left a lot: cycles that hold large buffers count as few objects."""
    global _lowest_resident
    try:
        return (yield)
    finally:
        resident = _read_resident_bytes()
        _lowest_resident = min(_lowest_resident, resident)
        if resident > _lowest_resident + GARBAGE_BYTES_MAX:
            gc.collect()
            ctypes.CDLL(None).malloc_trim(0)
            _lowest_resident = _read_resident_bytes()


def _read_resident_bytes() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1]) * mmap.PAGESIZE


def pytest_collection_finish() -> None:
    """Exclude the collected modules and tests from garbage collection, because they live to the end."""
    gc.freeze()
