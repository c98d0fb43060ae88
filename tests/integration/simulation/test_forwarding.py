"""A client sends a replicated value once, and the members exchange their shares (decision 0097)."""

import random
from functools import partial

import pytest
import trio
from msgspec.structs import replace

from blockstore.codec.checksum import crc32c
from blockstore.codec.messages import AppendFragment, AppendStaged, FragmentSpec, StageSlice
from blockstore.errors import BlockStoreError, Busy, InvalidRequest, NoSpace, PermissionDenied, StaleEpoch
from blockstore.ids import KiB, MiB
from tests.support.simulation.slow_paths import CLIENT, LARGE_COST_MAX, run
from tests.support.simulator.link_rates import MBIT

DATA = random.Random(1).randbytes(4 * MiB)


@pytest.fixture(autouse=True)
def forced_route(monkeypatch):
    monkeypatch.setenv("BLOCKSTORE_FORWARD", "1")


def sum_metric(slow, name):
    metrics = (metric for node in slow.cluster.running for metric in node._forwarder.metrics())
    return sum(metric.value for metric in metrics if metric.name.endswith(name))


async def count_copies(slow, *values):
    """Put the values concurrently, and return how often the client has sent each byte."""
    before = slow.world.links.sent_bytes[CLIENT]
    await slow.measure(*(partial(slow.bucket.put, str(n), value) for n, value in enumerate(values)))
    copies = (slow.world.links.sent_bytes[CLIENT] - before) / sum(map(len, values))
    for number, value in enumerate(values):
        await slow.check_value(str(number), value)
    return copies


@pytest.mark.parametrize(
    ("policy", "n_nodes"), [("replicated(2)", 3), ("replicated(3)", 3), ("replicated(5)", 5)]
)
def test_no_machine_sends_a_byte_twice(policy, n_nodes):
    async def script(slow):
        slow.limit(client_mbit=100, node_mbit=100)
        _, seconds = await slow.measure(partial(slow.bucket.put, "a", DATA))
        assert max(slow.world.links.sent_bytes.values()) < LARGE_COST_MAX * len(DATA)
        assert len(DATA) / seconds > 0.6 * 100 * MBIT
        assert sum_metric(slow, "staged_bytes") == 0
        await slow.check_value("a", DATA)

    run(script, policy, n_nodes)


def test_client_sends_directly(monkeypatch):
    monkeypatch.setenv("BLOCKSTORE_FORWARD", "0")

    async def script(slow):
        slow.limit()
        assert await count_copies(slow, DATA[:MiB]) > 3

    run(script)


def test_direct_append_does_not_overtake_a_forwarded_one():
    async def script(slow):
        slow.limit(client_mbit=1_000, node_mbit=100)
        assert await count_copies(slow, DATA + b"tail") < LARGE_COST_MAX

    run(script)


@pytest.mark.parametrize("victim", [1, 2, 3])
@pytest.mark.parametrize("fault", ["kill", "power", "hung disk", "full disk", "fence", "cut"])
def test_put_survives_a_fault_of_each_member(monkeypatch, fault, victim):
    async def script(slow):
        node = slow.cluster.node(victim)
        [store] = slow.cluster.running[victim - 1].disks.values()

        def refuse_once(chunk, epoch, offset, data, crc, create, on_done, *_):
            monkeypatch.undo()
            on_done(StaleEpoch(chunk.volume, epoch, epoch + 1) if fault == "fence" else NoSpace("disk"))

        async def inject():
            await trio.sleep(0.1 * victim)
            if fault in ("kill", "power"):
                slow.cluster.kill(node, power=fault == "power")
            elif fault == "hung disk":
                slow.disks[victim - 1].stall(1_000)
            elif fault == "cut":
                slow.world.rpc.cut(node.machine.name, slow.cluster.node(victim % 3 + 1).machine.name)
            else:
                monkeypatch.setattr(store, "append", refuse_once)

        slow.limit(client_mbit=100, node_mbit=100)
        _, seconds = await slow.measure(partial(slow.bucket.put, "a", DATA), inject)
        assert seconds < 6
        assert 1.1 < slow.world.links.sent_bytes[CLIENT] / len(DATA) < 4.1  # It was repeated once.
        await slow.check_value("a", DATA)

    run(script)


def test_writers_beyond_the_memory_limit_send_directly_for_a_while(monkeypatch):
    monkeypatch.setattr("blockstore.config.RECEIVED_BYTES_MAX", 2 * MiB)
    monkeypatch.setattr("blockstore.config.STAGING_SECONDS", 1.0)
    monkeypatch.setattr("blockstore.chunk.forwarding.DIRECT_SECONDS_MIN", 3.0)

    async def script(slow):
        slow.limit(client_mbit=1_000, node_mbit=100)
        assert await count_copies(slow, *(DATA[n : n + MiB] for n in range(6))) > (5 + 3) / 6
        assert sum_metric(slow, "forwarding_failures_total")
        await trio.sleep(3)
        assert sum_metric(slow, "staged_bytes") == 0
        assert await count_copies(slow, DATA[:MiB]) < LARGE_COST_MAX

    run(script)


def test_members_wait_for_slices_that_arrive_slowly(monkeypatch):
    monkeypatch.setattr("blockstore.config.STAGING_SECONDS", 2.0)

    async def script(slow):
        slow.limit(client_mbit=1)  # The first slices take 8 s.
        assert await count_copies(slow, DATA[:MiB]) < LARGE_COST_MAX

    run(script)


def test_put_whose_slices_expire_is_sent_directly(monkeypatch):
    monkeypatch.setattr("blockstore.config.STAGING_SECONDS", 0.3)

    async def script(slow):
        slow.limit(client_mbit=10)
        assert 3 < await count_copies(slow, DATA[: 2 * MiB]) < 4.1
        assert not slow.bucket._session._writer._avoid_until

    run(script)


def test_busy_disk_does_not_end_forwarding(monkeypatch):
    def refuse_once(chunk, epoch, offset, data, crc, create, on_done, *_):
        monkeypatch.undo()
        on_done(Busy("the disk is reclaiming space"))

    async def script(slow):
        slow.limit()
        await slow.bucket.put("a", DATA[:MiB])
        [store] = slow.cluster.running[0].disks.values()
        monkeypatch.setattr(store, "append", refuse_once)
        assert 2 < await count_copies(slow, DATA[:MiB]) < 2 * LARGE_COST_MAX

    run(script)


def test_cancelled_put_does_not_fail_the_one_behind_it():
    async def script(slow):
        async def cancel():
            with trio.move_on_after(0.5):
                await slow.bucket.put("a", DATA)

        async def follow():
            await trio.sleep(0.2)
            await slow.bucket.put("b", DATA[: 200 * KiB])

        slow.limit(client_mbit=10)
        slow.world.links.sent_bytes.clear()
        await slow.measure(cancel, follow)
        assert slow.world.links.sent_bytes[CLIENT] < len(DATA) + 4 * 200 * KiB
        await slow.check_value("b", DATA[: 200 * KiB])

    run(script)


def test_every_member_checks_the_request_itself(monkeypatch):
    monkeypatch.setattr("blockstore.config.STAGING_SECONDS", 1.0)
    data = DATA[: 8 * KiB]

    async def script(slow):
        session = slow.bucket._session
        caller = session.cluster.caller
        granted = await session._grant((), (), caller.now() + 5)

        async def send(disk, message, *payload):
            address = session.cluster.nodes.address_of_disk(disk)
            return (await caller.call(address, message, payload, caller.now() + 5)).message

        for index, disk in enumerate(granted.placement.disks):
            whole = StageSlice(disk, granted.chunk, 0, len(data), 0, (), granted.token)
            spec = FragmentSpec(index, 1, 2, granted.capacity)
            append = AppendFragment(disk, granted.chunk, granted.epoch, 0, crc32c(data), spec, granted.token)
            for error, message in (
                (PermissionDenied, replace(whole, grant=bytes(16))),
                (PermissionDenied, AppendStaged(replace(append, grant=bytes(16)), len(data))),
                (PermissionDenied, AppendStaged(replace(append, epoch=append.epoch + 1), len(data))),
                (InvalidRequest, replace(whole, length=1 << 40)),
                (InvalidRequest, replace(whole, length=-1)),
                (InvalidRequest, replace(whole, start=1)),
                (InvalidRequest, replace(whole, targets=(disk,))),
            ):
                with pytest.raises(error):
                    await send(disk, message, data)
            await send(disk, whole, data[:-1])
            with pytest.raises(InvalidRequest):  # The sum of the lengths would be right.
                await send(disk, whole, data[:1])
            with pytest.raises(Busy, match="did not arrive"):
                await send(disk, AppendStaged(append, len(data)))
            assert sum_metric(slow, "staged_bytes") == 0
            await send(disk, whole, data)
            assert (await send(disk, AppendStaged(append, len(data)))).length == len(data)
            await send(disk, replace(whole, offset=len(data)), data[::-1])
            with pytest.raises(BlockStoreError, match="checksum"):
                await send(disk, AppendStaged(replace(append, offset=len(data), create=None), len(data)))

    run(script)


def test_route_follows_the_link(monkeypatch):
    monkeypatch.delenv("BLOCKSTORE_FORWARD")

    async def script(slow):
        for mbit, is_direct in ((40_000, True), (500, False), (40_000, True)):
            slow.limit(client_mbit=mbit)
            for _ in range(10):
                await slow.bucket.put("warm", DATA)
            await trio.sleep(0 if is_direct else 30)
            assert round(await count_copies(slow, DATA)) == (3 if is_direct else 1)

    run(script)


def test_setting_forces_forwarding():
    async def script(slow):
        slow.limit()
        for _ in range(2):
            assert await count_copies(slow, DATA) < LARGE_COST_MAX

    run(script)
