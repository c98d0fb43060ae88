"""Deleted keys do not slow listings down for long, and never return."""

import trio

from tests.support.simulation.scenario import VALUES, run

NAMES = [f"queue/{number:03}" for number in range(60)]


def count_entries(service):
    index = service.state.map
    return index.n_changed + sum(run.info.n_keys for run in index.runs)


async def put_all(case):
    for name in NAMES:
        await case.bucket.put(name, b"x")


async def delete_all(case):
    for name in NAMES:
        await case.bucket.delete(name)


async def list_names(case):
    return {info.name async for info in case.bucket.list()}


async def list_after_restart(case):
    case.cluster.kill(case.cluster.nodes[0], power=True)
    case.cluster.start(case.cluster.nodes[0])
    return await list_names(case)


def test_key_that_reached_no_run_leaves_no_entry():
    async def script(case):
        await case.service("x").maintenance.checkpoint()
        await put_all(case)
        await delete_all(case)
        assert count_entries(case.service("x")) == len(VALUES)
        await case.bucket.delete("0")
        assert await list_after_restart(case) == VALUES.keys() - {"0"}

    run("replicated(1)", 1, script)


def test_partial_merge_keeps_only_the_deletions_of_older_keys():
    async def script(case):
        service = case.service("x")
        await service.maintenance.checkpoint()
        await put_all(case)
        await service.maintenance.checkpoint()
        await delete_all(case)
        await case.bucket.delete("0")
        await service.maintenance.checkpoint()
        service.checkpointer.n_runs_to_merge = lambda *_, **__: 2 * (len(service.state.map.runs) == 3)
        await trio.sleep(3)
        assert [run.info.n_keys for run in service.state.map.runs] == [1, len(VALUES)]
        assert await list_after_restart(case) == VALUES.keys() - {"0"}

    run("replicated(1)", 1, script)


def test_listings_that_pass_deleted_keys_cause_a_merge():
    async def script(case):
        service = case.service("x")
        await put_all(case)
        await service.maintenance.checkpoint()
        await delete_all(case)
        await list_names(case)
        await trio.sleep(2)
        assert count_entries(service) == len(VALUES) + 2 * len(NAMES)
        for _ in range(2):
            await list_names(case)
        await trio.sleep(2)
        assert count_entries(service) == len(VALUES)
        assert not service.state.map.needs_full_merge
        assert await list_after_restart(case) == VALUES.keys()

    run("replicated(1)", 1, script, {"DELETED_KEYS_PASSED_MIN": 100})
