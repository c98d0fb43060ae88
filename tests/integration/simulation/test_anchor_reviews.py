"""An anchor gives up a chunk only if no clone, snapshot of a clone or clone of a clone can read it."""

import pytest
import trio

from blockstore.codec.messages import STAY, ReleaseChunks
from blockstore.errors import Unavailable
from blockstore.ids import ChunkId, GiB, RequestId, SessionId, VolumeId
from blockstore.volume.journal.checkpoint_driver import Checkpointer
from blockstore.volume.maintenance import anchors_driver, census_driver
from blockstore.volume.maintenance.anchors_driver import AnchorReviewer
from blockstore.volume.maintenance.census import ExtentCensus
from tests.integration.simulation.test_shared_space import restart_all
from tests.support.simulation.aging import AgedVolume, count_used_bytes, run_aged

REVIEW_SECONDS = 30


class Family:
    """A deleted bucket, and the expected contents of its clones and their snapshots."""

    def __init__(self, case):
        self.case, self.models = case, {}

    async def create(self, capacity, *clones):
        self.aged = await AgedVolume(self.case.store, "bucket", 0.3 * capacity).create()
        self.n_objects, self.n_bytes = len(self.aged.starts), len(self.aged.starts) * self.aged.unit
        await self.aged.snapshot("s")
        for name in clones:
            await self.aged.clone("s", name)
            self.models[name] = list(self.aged.starts)
        await self.case.store.delete_bucket("aged")
        return self

    async def keep(self, name, is_kept):
        indexes = [index for index in range(self.n_objects) if not is_kept(index)]
        await (await self.aged.open(name)).delete_many(map(str, indexes))
        for index in indexes:
            self.models[name][index] = None

    async def snapshot(self, name):
        self.models[f"{name}@s"] = list(self.models[name])
        await (await self.aged.open(name)).snapshot("s")

    async def verify(self, used_share_max=2.0):
        await trio.sleep(REVIEW_SECONDS)
        assert count_used_bytes(self.case) < used_share_max * self.n_bytes
        restart_all(self.case)
        for name, starts in self.models.items():
            bucket = await self.aged.open(name.removesuffix("@s"))
            await self.aged.verify_view(await bucket.at("s") if name.endswith("@s") else bucket, starts)


@pytest.mark.parametrize("n_nodes", [1, 3])
def test_chunks_that_no_clone_reads_are_released(n_nodes):
    async def script(case, capacity):
        family = await Family(case).create(capacity, "first", "last")
        before = count_used_bytes(case) / family.n_bytes
        await family.keep("first", lambda index: index < family.n_objects // 5)
        await family.snapshot("first")
        await family.keep("first", lambda index: False)
        await family.keep("last", lambda index: index > 4 * family.n_objects // 5)
        await family.verify(before - 0.4)

    run_aged(script, GiB, n_nodes)


def test_clones_copy_nothing_if_that_frees_nothing():
    async def script(case, capacity):
        names = ("a", "b", "c")
        family = await Family(case).create(capacity, *names)
        for name in names:
            await family.keep(name, lambda index: index % 5 < 2)
        await trio.sleep(REVIEW_SECONDS)
        assert [(await (await family.aged.open(name)).facts())["packed_bytes"] for name in names] == [0, 0, 0]
        await family.verify()

    run_aged(script, GiB)


def test_clone_that_does_not_answer_needs_everything(monkeypatch):
    call_owner, silent = anchors_driver.call_owner, set()

    async def call(services, volume, *args):
        if volume in silent:
            raise Unavailable("no route")
        return await call_owner(services, volume, *args)

    async def script(case, capacity):
        family = await Family(case).create(capacity, "empty", "silent")
        silent.add(case.service("silent").record.volume)
        await family.keep("empty", lambda index: False)
        await family.keep("silent", lambda index: index % 10 == 0)
        await family.verify()
        assert count_used_bytes(case) > family.n_bytes
        silent.clear()
        await trio.sleep(60)
        await family.verify(0.5)

    monkeypatch.setattr(anchors_driver, "call_owner", call)
    run_aged(script, GiB)


def test_clone_of_a_clone_that_appears_during_a_review_keeps_its_data(monkeypatch):
    ask = AnchorReviewer._ask

    async def script(case, capacity):
        family = await Family(case).create(capacity, "clone")

        async def ask_late(*args):
            monkeypatch.setattr(AnchorReviewer, "_ask", ask)
            clone = await family.aged.open("clone")
            await clone.snapshot("s")
            await clone.clone("s", "nested")
            family.models["nested"] = list(family.models["clone"])
            await clone.delete_snapshot("s")
            await family.keep("clone", lambda index: False)
            await trio.sleep(3)
            return await ask(*args)

        monkeypatch.setattr(AnchorReviewer, "_ask", ask_late)
        await family.verify()
        assert "nested" in family.models

    run_aged(script, GiB)


def test_clone_of_a_clone_that_is_being_created_keeps_its_data(monkeypatch):
    """Its head names an older index, from whose chunks the clone has moved its values since."""
    write_base = Checkpointer.write_base

    async def write_slowly(*args):
        root = await write_base(*args)
        await trio.sleep(15)
        return root

    async def script(case, capacity):
        family = await Family(case).create(capacity, "clone")
        await family.keep("clone", lambda index: index % 10 == 0)
        await family.snapshot("clone")
        monkeypatch.setattr(Checkpointer, "write_base", write_slowly)
        await (await family.aged.open("clone")).clone("s", "nested", timeout=60)
        family.models["nested"] = list(family.models["clone"])
        await family.verify(0.7)

    run_aged(script, GiB, REST_FACTOR=0)


def test_two_bases_get_their_answers_from_one_clone():
    async def script(case, capacity):
        family = await Family(case).create(capacity, "clone")
        releaser = case.service("clone").maintenance.foreign
        requests = {
            RequestId(SessionId(base), 1): ReleaseChunks((ChunkId(VolumeId(base), 1, 1),), STAY)
            for base in (8, 9)
        }
        for expected in (None, (0,)):
            for request, op in requests.items():
                assert releaser.respond(request, op, 0.0).disk_bytes == expected
                await trio.sleep(1)
        await family.verify()

    run_aged(script, GiB)


def test_clone_after_a_crash_does_not_start_from_released_chunks(monkeypatch):
    evacuate, is_released = AnchorReviewer.evacuate, trio.Event()

    async def evacuate_and_stop(*args):
        await evacuate(*args)
        monkeypatch.setattr(AnchorReviewer, "evacuate", evacuate)
        is_released.set()
        await trio.sleep_forever()

    async def script(case, capacity):
        family = await Family(case).create(capacity, "clone")
        await family.keep("clone", lambda index: index % 10 == 0)
        await family.snapshot("clone")
        await case.service("clone").maintenance.checkpoint()
        monkeypatch.setattr(AnchorReviewer, "evacuate", evacuate_and_stop)
        await is_released.wait()
        restart_all(case)
        await (await family.aged.open("clone")).clone("s", "nested")
        family.models["nested"] = list(family.models["clone"])
        await family.verify(0.5)

    run_aged(script, GiB)


def test_census_sees_a_reference_that_is_renamed_behind_it(monkeypatch):
    monkeypatch.setattr(census_driver, "KEYS_PER_REQUEST", 1)
    with_blocks, add_states, scanned = census_driver.with_blocks, ExtentCensus.add_states, []

    async def script(case, capacity):
        family = await Family(case).create(capacity, "clone")
        clone = await family.aged.open("clone")
        await family.keep("clone", lambda index: index in (5, 99))

        async def rename_first(*args):
            if b"5" in scanned:
                monkeypatch.setattr(census_driver, "with_blocks", with_blocks)
                await clone.rename("99", "0")
                model = family.models["clone"]
                model[0], model[99] = model[99], None
            return await with_blocks(*args)

        def note(census, states):
            scanned.extend(key for key, _ in states)
            add_states(census, states)

        monkeypatch.setattr(census_driver, "with_blocks", rename_first)
        monkeypatch.setattr(ExtentCensus, "add_states", note)
        await family.verify(0.5)
        assert family.models["clone"][0] is not None

    run_aged(script, GiB)
