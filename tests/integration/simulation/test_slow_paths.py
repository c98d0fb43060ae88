"""Slow links and disks make transfers slow, and each byte crosses them about once (invariant 21)."""

import random
from functools import partial

import pytest
import trio

from blockstore.client.session import VolumeSession
from blockstore.config import OPERATION_SECONDS
from blockstore.daemon.setup.node_directory import CONTROL
from blockstore.errors import NotFound, Unavailable
from blockstore.ids import MiB
from tests.support.simulation.slow_paths import CLIENT, LARGE_COST_MAX, run, run_seed
from tests.support.simulator.link_rates import MBIT

DATA = random.Random(1).randbytes(16 * MiB)


@pytest.mark.parametrize("seed", [0, 1, 2, 39])
def test_each_byte_crosses_about_once(seed):
    run_seed(seed)


def test_explicit_timeout_counts_all_time():
    async def script(slow):
        slow.limit(client_mbit=3)
        began = trio.current_time()
        with pytest.raises(Unavailable):
            await slow.bucket.put("a", DATA, timeout=30.0)
        assert trio.current_time() - began == pytest.approx(30, abs=0.5)

    run(script)


def test_small_requests_do_not_wait_behind_a_transfer():
    async def script(slow):
        async def ask():
            for _ in range(20):
                await slow.bucket.put("b", b"small", timeout=0.5)
                await trio.sleep(0.2)

        slow.limit(client_mbit=10, round_trip=0.04)
        await slow.measure(partial(slow.bucket.put, "a", DATA[: 2 * MiB]), ask)
        await slow.measure(*[partial(slow.check_value, "a", DATA[: 2 * MiB])] * 3, ask)

    run(script)


@pytest.mark.parametrize("size", [10, 5 * MiB])
def test_hung_disks_of_responsive_nodes_end_a_put(size):
    async def script(slow):
        await slow.bucket.put("a", DATA[:size])
        for disk in slow.disks:
            disk.stall(1_000)
        with trio.fail_after(OPERATION_SECONDS + 2), pytest.raises(Unavailable):
            await slow.bucket.put("a", DATA[:size])

    run(script)


def test_more_clients_than_a_slow_disk_can_queue():
    async def script(slow):
        async def put(name):
            async with slow.cluster.open_store(slow.world.machines[CLIENT], is_remote=True) as store:
                await (await store.bucket("x")).put(name, DATA[: 8 * MiB])

        slow.limit()
        slow.disks[0].bytes_per_second = 2.5e6
        n_bytes, seconds = await slow.measure(*(partial(put, str(number)) for number in range(12)))
        assert n_bytes < LARGE_COST_MAX * 96 * MiB
        assert 96 * MiB / seconds > 0.9 * 2.5e6

    run(script, "replicated(1)", 1)


@pytest.mark.parametrize("operation", ["put", "get", "get one extent", "read many"])
def test_uniquely_slow_node_is_avoided(operation):
    async def script(slow):
        value = DATA if operation in ("put", "get") else DATA[: 4 * MiB]
        await slow.bucket.put("a", value)
        transfer = {
            "put": partial(slow.bucket.put, "a", value),
            "read many": partial(slow.bucket.read_many, ["a"] * 3),
        }.get(operation, partial(slow.check_value, "a", value))
        delays = []
        for node in slow.cluster.nodes:
            slow.limit(client_mbit=1_000, node_mbit=1_000)
            await trio.sleep(11)
            _, usual_seconds = await slow.measure(transfer)
            slow.world.links.rates[node.machine.name] = 5 * MBIT
            delays.append((await slow.measure(transfer))[1] - usual_seconds)
        assert 0.1 < max(delays) < 1.5

    run(script)


def test_wait_for_a_stall_outlasts_a_slow_write():
    async def script(slow):
        async def wait():
            await slow.bucket._session.wait_for_write_stall(2)
            assert await slow.bucket.exists("a")

        slow.limit(client_mbit=10)
        _, seconds = await slow.measure(partial(slow.bucket.put, "a", DATA[: 6 * MiB]), wait)
        assert 7 < seconds < 8

    run(script)


def test_version_that_moves_during_a_long_read_is_read_again(monkeypatch):
    async def fail_late(*_):
        monkeypatch.undo()
        await trio.sleep(OPERATION_SECONDS + 1)
        raise NotFound("the version at its previous key")

    async def script(slow):
        await slow.bucket.set_versioning()
        info = await slow.bucket.put("a", DATA[:MiB])
        monkeypatch.setattr(VolumeSession, "fetch_version", fail_late)
        began = trio.current_time()
        assert await slow.bucket.get("a", version=info.sequence) == DATA[:MiB]
        assert trio.current_time() - began > OPERATION_SECONDS

    run(script, "replicated(1)", 1)


@pytest.mark.parametrize(("size", "n_tasks", "n_rounds"), [(16 * MiB, 1, 2), (MiB, 6, 5)])
def test_slow_client_that_cannot_reach_one_member(size, n_tasks, n_rounds):
    """The owner reaches all disks, so it wants to seal and repair the chunks that this client asks for."""

    async def script(slow):
        async def put():
            for _ in range(n_rounds):
                await slow.bucket.put("a", DATA[:size])

        [volume] = await slow.store.buckets()
        slow.limit(client_mbit=10, round_trip=0.04)
        slow.world.rpc.cut(CLIENT, slow.cluster.node(volume.owner % 3 + 1).machine.name)
        await slow.measure(*[put] * n_tasks)
        # Two copies, and a window for each try at the third member, which is once a minute.
        assert slow.world.links.sent_bytes[CLIENT] < 2 * (size * n_tasks * n_rounds + 17 * MiB)
        await slow.check_value("a", DATA[:size])

    run(script)


def test_first_append_is_in_transit_while_the_owner_lists_the_disks(monkeypatch):
    monkeypatch.setattr("blockstore.volume.maintenance.disk_inventory.EXAMINE_SECONDS", 1.0)

    async def script(slow):
        slow.limit(client_mbit=10)
        await slow.bucket.put("a", DATA[: 4 * MiB])
        assert slow.world.links.sent_bytes[CLIENT] < LARGE_COST_MAX * 4 * MiB

    run(script)


def test_cluster_restarts_although_a_commit_outlasts_an_attempt():
    async def script(slow):
        for node in slow.cluster.nodes:
            slow.cluster.kill(node, power=False)
            node.machine.disk(CONTROL).more_seconds = 1.7
        await trio.sleep(0.5)
        for node in slow.cluster.nodes:
            slow.cluster.start(node)
        await slow.bucket.put("a", b"1", timeout=60.0)
        term = (await slow.store.status()).term
        await (await slow.store.create_bucket("y")).put("a", b"1")
        assert all(node.control.has_started for node in slow.cluster.running)
        assert (await slow.store.status()).term == term

    run(script)
