"""Tests neither sleep on the real clock nor limit real time, so that a slow machine cannot fail them."""

from __future__ import annotations

from collections import defaultdict

import pytest

from tests.support.paths import ROOT
from tests.support.real_time import find_real_time
from tests.support.sources import assert_no_offenders, show

ADVICE = """Assert the event, not its duration. With tests/support/waiting.py:
- Instead of sleeping, wait for an event, or poll with `wait_until` or `async_wait_until`.
- To show that a call does not wait for a lease or timeout, set that to NEVER_SECONDS, or count expiries.
- To detect a hang, use LIMIT_SECONDS. To check a duration, use `autojump_clock` or a simulation.
If a delay is the fault that the test injects, add it to ALLOWED_SLEEPS with the reason."""

ALLOWED_SLEEPS = {
    # The delay is the injected fault.
    "backup/test_archive_checks.py": (1, "slows down a repository"),
    "backup/test_kills.py": (1, "kills a command at a random time"),
    "long/test_paused_owner.py": (1, "freezes an owner until a failover is possible"),
    "mirroring/test_slow_link.py": (1, "stalls a link for longer than one attempt"),
    "mounts/test_racing_readers.py": (1, "changes a file at a random time during a read"),
    "nbd/test_gateway.py": (1, "makes a write outlast the stop of its gateway"),
    "nbd/test_pauses.py": (1, "sets the length of an outage"),
    "processes/test_busy_server.py": (4, "makes a server slower than the default timeout, and throttles one"),
    "processes/test_daemon_bad_input.py": (1, "trickles a frame"),
    "processes/test_graceful_shutdown.py": (1, "freezes a daemon for longer than its lease"),
    "processes/test_sharing.py": (3, "makes a server or client slower than a timeout"),
    "runtime/test_write_completion_order.py": (1, "delays a disk thread"),
    "store/test_chdir_and_interrupt.py": (1, "delays an open beyond its interruption"),
    "store/test_store.py": (1, "cancels puts at many different times"),
    "transports/test_bus_reset.py": (5, "times a partition against libzmq's heartbeats"),
    "transports/test_caller.py": (2, "blocks an event loop beyond a deadline"),
    "transports/test_rpc_bad_input.py": (5, "trickles bytes and pauses a server"),
    "transports/test_stuck_connections.py": (1, "limits the rate of a link"),
    "volume/test_checkpoints_under_load.py": (1, "widens the races of a checkpoint"),
    "volume/test_owner_lifecycle.py": (1, "slows down a disk"),
    # The test shows that something does not happen.
    "runtime/test_idle_clock.py": (1, "no timer fires while the clock is paused"),
    "volume/test_journal_driver.py": (1, "failing appends are not retried rapidly"),
    "volume/test_many_volumes_and_fragments.py": (2, "no fragment is reported missing"),
    # Other reasons.
    "chunk/fake_nodes.py": (1, "implements a clock for tests that run in virtual time"),
    "containers/__main__.py": (1, "retries a cleanup that may give up"),
    "mounts/test_credentials.py": (1, "outlasts the usage that a mount has cached"),
    "processes/test_c_forks.py": (1, "yields the interpreter's lock to the other threads before a fork"),
    "processes/test_clones.py": (1, "paces a background writer"),
    "processes/test_many_clients.py": (1, "lets connections become idle before it reads a node's memory"),
    "trees/test_read_cache.py": (4, "a daemon grants read leases only after an idle period"),
}
"""The number of sleeps and their reason, by the path below the tier's folder."""


def test_tests_do_not_depend_on_real_time() -> None:
    offenders, sleeps = list[str](), defaultdict[str, list[str]](list)
    for path in sorted((ROOT / "tests").rglob("*.py")):
        tier, _, name = show(path).removeprefix("tests/").partition("/")
        if tier == "support" or path.samefile(__file__):
            continue
        for kind, line in find_real_time(path.read_text()):
            (sleeps[name] if kind == "sleep" else offenders).append(f"{show(path)}:{line}: {kind}")
    for name in sorted(sleeps.keys() | ALLOWED_SLEEPS.keys()):
        n_allowed, _ = ALLOWED_SLEEPS.get(name, (0, ""))
        if len(sleeps[name]) > n_allowed:
            offenders += sleeps[name]
        elif len(sleeps[name]) < n_allowed:
            offenders.append(f"{name}: stale entry in ALLOWED_SLEEPS; {len(sleeps[name])} sleeps remain")
    assert_no_offenders(offenders, ADVICE)


@pytest.mark.parametrize(
    "source",
    [
        "time.sleep(1)",
        "time.sleep(LIMIT_SECONDS)",
        "import time as t\nt.sleep(1)",
        "from time import sleep as nap\nnap(1)",
        "def f():\n from time import sleep\n sleep(1)",
        "SCRIPT = f'import time; time.sleep({n})'",
        "SCRIPT = 'from time import sleep'",
        "SCRIPT = 'await trio.sleep(1)'",
        "async def f(): await asyncio.sleep(1)",
        "async def f(): await trio.sleep(1)",
        "with trio.move_on_after(1): pass",
        "async def test_a(autojump_clock): time.sleep(1)",
        "async def test_a(autojump_clock): pass\nasync def test_b(): await trio.sleep(1)",
    ],
)
def test_sleep_is_found(source: str) -> None:
    assert [finding.kind for finding in find_real_time(source)] == ["sleep"]


@pytest.mark.parametrize(
    "source",
    [
        "assert time.monotonic() - began < 5",
        "assert 5 >= time.perf_counter() - began",
        "assert 1 < caller.now() - began < 5",
        "assert time.monotonic() < deadline",
        "assert abs(modified - time.time()) < 5",
        "def f():\n elapsed = trio.current_time() - began\n assert elapsed < 5",
        "def f():\n ended = time.monotonic()\n assert ended - began < 5",
        "assert event.wait(5)",
        "assert process.wait(timeout=5) == 0",
        "with trio.fail_after(5): pass",
        "asyncio.wait_for(call(), timeout=5)",
    ],
)
def test_upper_bound_is_found(source: str) -> None:
    assert [finding.kind for finding in find_real_time(source)] == ["bound"]


@pytest.mark.parametrize(
    "source",
    [
        "time.sleep(0)",
        "trio.sleep_forever()",
        "assert time.monotonic() - began > 5",
        "def f():\n before = time.time()\n assert before - 1 <= modified <= time.time()",
        "with trio.fail_after(LIMIT_SECONDS): pass",
        "async def f(): assert await completions.wait(2)",
        "async def test_a(autojump_clock): assert trio.current_time() < 5",
        "def node(autojump_clock): pass\nasync def test_a(node): await trio.sleep(1)",
        "import trio\nIN_VIRTUAL_TIME = True\nasync def test_a(): await trio.sleep(1)",
        "import tests.support.simulation\nasync def scenario(): await trio.sleep(1)",
    ],
)
def test_lower_bounds_hang_limits_and_virtual_time_are_accepted(source: str) -> None:
    assert find_real_time(source) == []
