"""A daemon's collections visit few objects, and its garbage is still freed."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from blockstore.codec.messages import Ok
from blockstore.errors import ProtocolViolation
from blockstore.runtime.cycles import weak_callback
from blockstore.runtime.interfaces import IncomingCall
from blockstore.runtime.loop.collector import LEAK_SECONDS, LeakDetector, TrimSchedule
from blockstore.runtime.net.rpc_server import RealListener
from tests.support.cycles import collector_disabled, find_cycles
from tests.support.rpc_harness import REAL_KINDS, Kind, RpcHarness
from tests.support.waiting import async_wait_until

PRELUDE = """
import gc, weakref, trio, trio.testing
from blockstore.runtime.loop.collector import *
from blockstore.portability import read_resident_bytes

class Cycle:
    def __init__(self):
        self.me = self

def run(main, resident_bytes=lambda: 0):
    async def both():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(collect_periodically, resident_bytes, lambda: 100)
            await main()
            nursery.cancel_scope.cancel()
    with short_collections():
        trio.run(both, clock=trio.testing.MockClock(autojump_threshold=0))
"""


def run_program(source: str) -> None:
    """Run the source in a new interpreter, because freezing affects the whole process."""
    subprocess.run([sys.executable, "-c", PRELUDE + source], check=True)


def test_collections_stay_small_while_objects_are_added_and_replaced() -> None:
    run_program("""
sizes = []
async def main():
    gc.callbacks.append(lambda phase, info: sizes.append(len(gc.get_objects())))
    kept = [[] for _ in range(500_000)]
    for index in range(len(kept)):
        kept[index] = []
        if index % 50_000 == 0:
            await trio.sleep(COLLECT_SECONDS)
    gc.collect()
run(main)
assert max(sizes) < 150_000, max(sizes)
""")


def test_periodic_collections_skip_what_the_start_has_built() -> None:
    run_program("""
visits = []
async def main():
    built, garbage = [[] for _ in range(SURVIVORS_MAX // 2)], weakref.ref(Cycle())
    await trio.sleep(COLLECT_SECONDS / 2)
    gc.callbacks.append(lambda phase, info: visits.append(info["candidates"]))
    await trio.sleep(5 * COLLECT_SECONDS)
    assert garbage() is None
run(main)
assert 0 < max(visits) < SURVIVORS_MAX // 20, visits
""")


def test_cycle_of_a_long_request_is_freed_by_the_next_collection() -> None:
    run_program("""
async def main():
    await trio.sleep(COLLECT_SECONDS / 2)
    request = Cycle()
    gc.disable()
    for _ in range(2 * SURVIVORS_MAX):
        Cycle()  # The next collection visits many objects, but few survive.
    await trio.sleep(5 * COLLECT_SECONDS)
    finished = weakref.ref(request)
    del request
    await trio.sleep(COLLECT_SECONDS)
    assert finished() is None
run(main)
""")


def test_new_cycles_are_freed_soon_and_frozen_ones_after_a_leak() -> None:
    run_program("""
resident = [100]
async def main():
    old, ballast = Cycle(), [[] for _ in range(2 * SURVIVORS_MAX)]
    gc.collect()
    frozen, new = weakref.ref(old), weakref.ref(Cycle())
    del old
    await trio.sleep(2 * LEAK_SECONDS)
    assert new() is None and frozen() is not None
    resident[0] = 200
    await trio.sleep(LEAK_SECONDS + 3 * COLLECT_SECONDS)
    assert frozen() is None
    assert len(gc.get_objects()) < SURVIVORS_MAX
run(main, lambda: resident[0])
""")


def test_only_lasting_and_new_growth_counts_as_a_leak() -> None:
    detector = LeakDetector()
    residents = [200, 100, 200, 200]
    verdicts = [detector.is_leaking(n * LEAK_SECONDS, size, 100) for n, size in enumerate(residents)]
    assert verdicts == [False, False, False, True]
    detector.on_collected(200)
    residents = [250, 250, 400, 400]
    verdicts = [detector.is_leaking(n * LEAK_SECONDS, size, 100) for n, size in enumerate(residents, 4)]
    assert verdicts == [False, False, False, True]


def test_weak_callback_does_not_keep_its_object() -> None:
    detector = LeakDetector()
    callback = weak_callback(detector.is_leaking)
    assert callback(0, 0, expected_bytes=0) is False
    del detector
    with pytest.raises(ReferenceError):
        callback(0, 0, 0)


@pytest.mark.parametrize("kind", REAL_KINDS)
@pytest.mark.parametrize("is_refused", [False, True])
async def test_closed_connections_need_no_collector(kind: Kind, is_refused: bool, tmp_path: Path) -> None:
    def handle(call: IncomingCall) -> None:
        call.respond(Ok())

    harness = RpcHarness(kind, tmp_path)
    async with harness.serve(handle) as listener:
        assert isinstance(listener, RealListener)
        with collector_disabled():
            async with harness.network() as network:
                await network.channel(listener.address).call(Ok(), (), harness.soon())
                if is_refused:
                    next(iter(listener.connections)).refuse(ProtocolViolation("refused"))
                    await wait_until_unused(listener)
            await wait_until_unused(listener)
            assert not find_cycles()


async def wait_until_unused(listener: RealListener) -> None:
    await async_wait_until(lambda: not listener.connections, poll_seconds=0.005)


def test_memory_of_a_peak_returns_to_the_system() -> None:
    run_program("""
from blockstore.runtime.machine.malloc_tuning import keep_freed_memory

async def main():
    keep_freed_memory()
    await trio.sleep(3 * COLLECT_SECONDS)
    before = read_resident_bytes()
    blocks = [b"x" * (number + 1_000_000) for number in range(64)]
    del blocks[:-1]
    assert read_resident_bytes() > before + 50e6
    await trio.sleep(TRIM_SECONDS + COLLECT_SECONDS)
    assert read_resident_bytes() < before + 10e6

run(main, read_resident_bytes)
""")


def test_heap_is_trimmed_only_after_growth_and_once_a_minute() -> None:
    trims = TrimSchedule()
    assert [trims.is_due(0, resident, 1600) for resident in (500, 600, 601)] == [False, False, True]
    trims.on_trimmed(0, 590)
    assert [trims.is_due(*sample, 1600) for sample in ((59, 900), (60, 690), (60, 900))] == [
        False,
        False,
        True,
    ]
