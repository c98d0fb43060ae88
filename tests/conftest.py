"""Settings for all tests. The folder decides when a test runs: see CONTRIBUTING.md."""

from __future__ import annotations

import gc
import os
import signal
import time

import hypothesis
import pytest

from blockstore.daemon import local_cluster
from blockstore.daemon.main import OBJECTS_BEFORE_COLLECTION
from blockstore.runtime.machine.freed_memory import keep_freed_memory
from tests.support.forked_daemons import Forks
from tests.support.seeds import SEED_VARIABLE

N_WORKERS_MAX = 8
ZONE = "America/St_Johns"
"""The default time zone of tests. It has daylight saving time, and its offset is no whole hour."""

DEFAULT_VARIANTS = ("blocking", "blocking embedded")
"""Parameters of the fixture `way` that `make test` runs: the blocking API on an embedded store."""

FORKS = Forks()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--variants",
        choices=("all", "default", "others"),
        default="all",
        help="which API variants of tests/api to run; `others` is exactly what `default` omits",
    )


def pytest_configure() -> None:
    # A shell makes background jobs ignore Ctrl-C, and their children with them. Tests send it.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:  # under nohup; a handler is not inherited
        signal.signal(signal.SIGHUP, lambda *_: None)
    os.environ.setdefault("TZ", ZONE)
    time.tzset()
    os.nice = lambda _: 0  # a backup that a test makes in this process must not slow down all tests after it
    gc.set_threshold(OBJECTS_BEFORE_COLLECTION)
    keep_freed_memory()
    hypothesis.settings.register_profile(
        "blockstore",
        derandomize=SEED_VARIABLE not in os.environ,
        database=None,
        deadline=None,  # the machine may be busy with something else
        suppress_health_check=[hypothesis.HealthCheck.too_slow],
    )
    hypothesis.settings.load_profile("blockstore")
    _take_own_ports()
    local_cluster.subprocess = FORKS  # type: ignore[assignment]


def pytest_unconfigure() -> None:
    FORKS.close()


def _take_own_ports() -> None:
    """Give each worker its own range, because a port is bound seconds after it was found to be free."""
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    n_ports = (local_cluster.PORTS_BELOW - local_cluster.PORTS_FROM) // N_WORKERS_MAX
    local_cluster.PORTS_FROM += worker % N_WORKERS_MAX * n_ports
    local_cluster.PORTS_BELOW = local_cluster.PORTS_FROM + n_ports


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    variants = config.getoption("--variants")
    if variants == "all":
        return
    omitted = {
        item
        for item in items
        if item.nodeid.startswith("tests/api/") and _is_default_variant(item) != (variants == "default")
    }
    config.hook.pytest_deselected(items=list(omitted))
    items[:] = [item for item in items if item not in omitted]


def _is_default_variant(item: pytest.Item) -> bool:
    parameters = item.callspec.params if hasattr(item, "callspec") else {}
    return "way" not in parameters or parameters["way"] in DEFAULT_VARIANTS


def pytest_collection_finish() -> None:
    """Exclude the collected modules and tests from garbage collection, because they live to the end."""
    gc.freeze()
