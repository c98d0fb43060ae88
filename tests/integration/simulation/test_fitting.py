"""Only live data that does not fit blocks a drain, a class move or a policy change (invariant 22)."""

import pytest
import trio
from msgspec.structs import replace

from blockstore.admin.class_move import check_move_fits
from blockstore.codec.files.control_record import POLICY_DEFAULT, encode_record
from blockstore.control.state.views import disk_key, volume_key
from blockstore.errors import InvalidRequest, NoSpace
from blockstore.ids import MiB
from tests.support.simulation.disk_changes import retry
from tests.support.simulation.small_disks import resize_disks, run_scaled, run_scaled_node
from tests.support.simulation.steady import SteadyWorkload

DISK_BYTES = 16 * MiB


async def wait_until(is_done):
    with trio.fail_after(300):
        while not await retry(is_done):  # noqa: ASYNC110
            await trio.sleep(2)


async def delete_two_fifths(work, number):
    """Leave every chunk too full for ordinary packing."""
    await work.delete_every(number, 5)
    await work.delete_every(number, 4)
    await trio.sleep(5)


def test_disk_is_drained_once_its_live_data_fits():
    async def script(case):
        work = SteadyWorkload(case, "replicated(1)", seed=1)
        await work.create_buckets(3 * DISK_BYTES)
        await work.load(0, 0.65)
        await trio.sleep(2)
        with pytest.raises(InvalidRequest, match="fit there"):
            await case.store.remove_disk(1, 3)
        await delete_two_fifths(work, 0)
        await case.store.remove_disk(1, 3)

        async def is_removed():
            return (await case.store.plan_disk_removal(1, 3)).state == "removed"

        await wait_until(is_removed)
        await work.verify()

    run_scaled_node([DISK_BYTES] * 3, script)


def test_node_is_drained_once_its_live_data_fits():
    async def script(case):
        work = SteadyWorkload(case, "replicated(1)", seed=1)
        await work.create(DISK_BYTES)
        await work.load(0, 0.7)
        await trio.sleep(2)
        with pytest.raises(InvalidRequest, match="bytes free"):
            await case.store.plan_node("drain", 3)
        await delete_two_fifths(work, 0)
        await case.store.apply_plan((await case.store.plan_node("drain", 3)).digest)

        async def is_empty():
            return not case.n_fragments(3)

        await wait_until(is_empty)
        await work.verify()

    run_scaled("replicated(1)", 3, script)


async def put_records(case, records):
    control = case.cluster.running[0].control
    puts = tuple((key, encode_record(record)) for key, record in records.items())
    deadline = case.cluster.running[0].backend.clock.now() + 10
    await control.transact((), puts, (), request=control.next_request(), deadline=deadline)


async def wait_for_conversion(bucket, epoch):
    async def is_converted():
        stats = await bucket.facts()
        return stats["epoch"] >= epoch and not stats["bytes_of_former_policy"]

    await wait_until(is_converted)


async def convert(work, number, policy):
    """Change the policy as `set-policy` does, and wait until all data follows it."""
    store, bucket = work.case.store, work.buckets[number]
    view = next(view for view in await store.buckets() if view.name == bucket.name)
    check_move_fits(await store.status(), view, await bucket.facts(), policy)
    await wait_for_conversion(bucket, (await store.change_policy(bucket.name, policy)).epoch)


@pytest.mark.parametrize(
    ("policy", "share"),
    [
        pytest.param("replicated(1,class=hdd)", 0.28, id="fragments move"),
        pytest.param("replicated(2,class=hdd)", 0.14, id="values are rewritten"),
    ],
)
def test_volume_moves_into_a_class_once_the_live_data_fits(policy, share):
    async def script(case):
        disks = case.cluster.running[0].control.views.disks()[2:]
        await put_records(case, {disk_key(disk.disk): replace(disk, disk_class="hdd") for disk in disks})
        work = SteadyWorkload(case, "replicated(1)", seed=1)
        await resize_disks(case, [DISK_BYTES] * 4)
        await work.create_buckets(2 * DISK_BYTES)
        await convert(work, 0, "replicated(1,class=hdd)")
        await work.load(0, 0.74)
        await work.load(1, share)
        await trio.sleep(2)
        with pytest.raises(NoSpace, match="class hdd"):
            await convert(work, 1, policy)
        await delete_two_fifths(work, 0)
        await convert(work, 1, policy)
        await work.verify()

    run_scaled("replicated(1)", 4, script)


def test_default_policy_is_raised_once_the_live_data_fits():
    async def script(case):
        work = SteadyWorkload(case, "replicated(1,domain=disk)", seed=1)
        await work.create(DISK_BYTES)
        await work.load(0, 0.52)
        await trio.sleep(2)
        views = case.cluster.running[0].control.views
        old = views.volume_by_name("b0")
        await put_records(case, {volume_key(old.volume): replace(old, policy_origin=POLICY_DEFAULT)})
        await case.store.create_bucket("unrelated")  # The leader looks for raises after such a change.
        await trio.sleep(15)
        assert views.volume(old.volume).policy == old.policy
        await delete_two_fifths(work, 0)
        await wait_for_conversion(work.buckets[0], old.epoch + 1)
        assert views.volume(old.volume).policy == "replicated(2)"
        await work.verify()

    run_scaled("replicated(1)", 2, script)
