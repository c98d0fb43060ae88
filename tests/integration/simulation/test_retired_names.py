"""No mount resolves the old name of a directory or symlink after its change has returned (invariant 23)."""

from __future__ import annotations

import random
import stat

import pytest
import trio

from blockstore.api.internal import context_of
from blockstore.client.session import VolumeSession
from blockstore.codec.messages import AwaitCaches, ChangeKeys, LookupMany, Watch
from blockstore.gateway.fuse import name_expiry
from blockstore.gateway.fuse import protocol as p
from blockstore.gateway.fuse.protocol import FuseOp
from blockstore.models.tree import entry_key
from blockstore.models.tree_rules import TreeTransaction
from blockstore.trees.storage import try_commit
from tests.support.seeds import seeds
from tests.support.simulation.dentries import RUNNABLE, CachingKernel
from tests.support.simulation.scenario import run


@pytest.fixture(autouse=True)
def modelled_kernel(monkeypatch):
    monkeypatch.setattr(name_expiry, "has_continued", lambda thread: thread not in RUNNABLE)
    monkeypatch.setattr(name_expiry, "can_expire_entries", lambda: True)


def with_kernels(work, n_mounts=2, **options) -> None:
    """Call `work` with the scenario, a tree that has the directories `a` and `b`, and the mounts."""

    async def script(case) -> None:
        tree = await case.store.create_file_tree("t")
        for name in "ab":
            await tree.mkdir(name)
        async with trio.open_nursery() as case.nursery:
            kernels = [
                await case.nursery.start(CachingKernel(case.cluster, **options).run) for _ in range(n_mounts)
            ]
            await trio.sleep(0.5)
            try:
                await work(case, tree, *kernels)
            finally:
                for kernel in kernels:
                    kernel.machine.thaw()
            case.nursery.cancel_scope.cancel()

    run("replicated(3)", 3, script)


async def seconds_of(*calls) -> float:
    began = trio.current_time()
    async with trio.open_nursery() as nursery:
        for call in calls:
            nursery.start_soon(*call)
    return trio.current_time() - began


def delay_responses(monkeypatch, kernel, kind, seconds) -> None:
    call = VolumeSession.call

    async def delayed(session, op, *arguments):
        response = await call(session, op, *arguments)
        if session is kernel.mount.session and isinstance(op, kind):
            await trio.sleep(seconds)
        return response

    monkeypatch.setattr(VolumeSession, "call", delayed)


def test_only_mount_sends_no_further_request_and_keeps_its_names(monkeypatch) -> None:
    async def work(case, tree, kernel) -> None:
        delay_responses(monkeypatch, kernel, AwaitCaches, 100)
        assert await seconds_of((kernel.rename, "a", "c"), (kernel.rmdir, "b")) < 0.2
        await trio.sleep(0.2)
        assert kernel.is_cached("c")
        assert not kernel.notified

    with_kernels(work, 1)


def test_live_mounts_confirm_quickly_and_an_unmounted_one_is_not_awaited() -> None:
    async def work(case, tree, first, second, third) -> None:
        third.unmounting.set()
        await trio.sleep(0.2)
        await second.resolve("a")
        assert second.is_cached("a")
        assert await seconds_of((first.rename, "a", "c")) < 0.1
        assert not await second.resolve("a")

    with_kernels(work, 3)


@pytest.mark.parametrize("call", ["rename", "exchange", "rmdir", "rmtree", "restore", "rollback", "unlink"])
def test_frozen_mount_delays_one_change_until_its_names_have_expired(call) -> None:
    async def work(case, tree, kernel) -> None:
        await tree.snapshot("before")
        await tree.exchange("a", "b")
        await tree.symlink("a", "link")
        name = "link" if call == "unlink" else "a"
        old = await kernel.resolve(name)
        kernel.machine.freeze()
        change = {
            "rename": lambda: tree.rename("a", "c"),
            "exchange": lambda: tree.exchange("a", "b"),
            "restore": lambda: tree.restore("a", "before", replace=True),
            "rollback": lambda: tree.rollback("before"),
        }.get(call, lambda: getattr(tree, call)(name))
        assert 1 < await seconds_of((change,)) < 2.5
        assert not kernel.is_cached(name)
        await trio.sleep(0.5)
        assert await seconds_of((tree.rename, "b", "d")) < 0.1
        kernel.machine.thaw()
        assert await kernel.resolve(name) != old

    with_kernels(work, 1)


@pytest.mark.parametrize("is_alone", [False, True])
def test_target_of_an_own_rename_is_expired(is_alone) -> None:
    async def work(case, tree, kernel) -> None:
        await kernel.rename("a", "latest")
        await tree.rename("latest", "best")
        await trio.sleep(0.1 * is_alone)
        assert not await kernel.resolve("latest")

    with_kernels(work, 1, is_alone=is_alone)


def test_target_that_moves_before_the_response_is_expired(monkeypatch) -> None:
    async def work(case, tree, kernel) -> None:
        delay_responses(monkeypatch, kernel, ChangeKeys, 0.2)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(kernel.rename, "a", "latest")
            await trio.sleep(0.1)
            await tree.rename("latest", "best")
        await trio.sleep(0.1)
        assert not await kernel.resolve("latest")

    with_kernels(work, 1, is_alone=True)


def test_thread_that_applies_its_reply_late_does_not_revive_a_name() -> None:
    async def work(case, tree, kernel) -> None:
        await kernel.resolve("a")
        await trio.sleep(1.1)
        await seconds_of((kernel.resolve, "a", 0.3), (tree.rename, "a", "c"))
        assert not await kernel.resolve("a")

    with_kernels(work, 1)


def test_response_that_a_report_has_overtaken_is_not_cached(monkeypatch) -> None:
    async def work(case, tree, kernel) -> None:
        delay_responses(monkeypatch, kernel, LookupMany, 0.1)
        await seconds_of((kernel.resolve, "a"), (tree.rename, "a", "c"))
        assert not await kernel.resolve("a")

    with_kernels(work, 1)


@pytest.mark.parametrize("seconds", [0, 5])
def test_pending_directory_that_was_stored_and_renamed_is_not_resolved(monkeypatch, seconds) -> None:
    async def work(case, tree, kernel) -> None:
        for name in "uvwx":  # takes the directory's lease
            await kernel.symlink("a", name)
        await trio.sleep(0.2)
        delay_responses(monkeypatch, kernel, ChangeKeys, 5)
        assert await seconds_of((kernel.mkdir, "new")) < 0.1
        await trio.sleep(0.2)
        await tree.rename("new", "a/moved")
        delay_responses(monkeypatch, kernel, LookupMany, 1)
        await trio.sleep(seconds)  # until the batch's directories are being fetched
        assert not await kernel.resolve("new")

    with_kernels(work, 1, stored_by_fsync=True)


@pytest.mark.parametrize("by_link", [False, True])
def test_rotated_file_is_not_found_under_both_names(monkeypatch, by_link) -> None:
    async def work(case, tree, kernel) -> None:
        await tree.write("last", b"")
        old = await kernel.resolve("last")
        delay_responses(monkeypatch, kernel, Watch, 0.1)
        await trio.sleep(0.5)
        await (tree.link if by_link else tree.rename)("last", "previous")
        if by_link:
            await tree.unlink("last")
        assert [await kernel.resolve(name) for name in ("last", "previous")] == [0, old]

    with_kernels(work, 1)


def test_conditions_and_refused_changes_expire_nothing() -> None:
    async def work(case, tree, kernel) -> None:
        await kernel.resolve("a")
        await tree.write("a/file", b"")
        refused = TreeTransaction()
        refused.drop(entry_key(1, b"a"), expected=1)
        assert not await try_commit(context_of(tree).session, refused, 30)
        await trio.sleep(0.1)
        assert kernel.is_cached("a")

    with_kernels(work, 1)


def test_outdated_listing_does_not_link_a_directory_to_its_old_name() -> None:
    async def work(case, tree, kernel) -> None:
        async def list_node(position) -> int:
            reply = await kernel.request(FuseOp.READDIRPLUS, p.READ_IN.pack(1, position, 160, 0, 0, 0, 0))
            return p.ENTRY_OUT.unpack_from(reply)[0]

        assert await list_node(2)
        await tree.rename("b", "c")
        assert not await list_node(3)

    with_kernels(work, 1)


def test_mounts_that_rename_in_one_directory_block_each_other_only_once() -> None:
    async def work(case, tree, first, second) -> None:
        for a, b, limit in (("a", "b", 2.2), ("a+", "b+", 0.2), ("a++", "b++", 0.2)):
            assert await first.resolve(b)
            assert await second.resolve(a)
            assert await seconds_of((first.rename, a, f"{a}+"), (second.rename, b, f"{b}+")) < limit
            assert not await first.resolve(b)
            assert not await second.resolve(a)

    with_kernels(work)


def test_new_owner_waits_for_the_leases_of_its_predecessor() -> None:
    async def work(case, tree, kernel) -> None:
        await kernel.resolve("a")
        kernel.machine.freeze()
        await case.store.change_policy("t", "replicated(2)")
        await trio.sleep(0.1)
        await tree.rename("a", "c")
        assert not kernel.is_cached("a")

    with_kernels(work, 1)


def test_repeated_request_waits_like_the_first(monkeypatch) -> None:
    async def work(case, tree, first, second) -> None:
        caller = first.mount.session.cluster.caller
        call = type(caller).call

        async def send_twice(self, address, message, *arguments):
            if self is caller and isinstance(getattr(message, "op", None), ChangeKeys):
                await call(self, address, message, *arguments)
            return await call(self, address, message, *arguments)

        monkeypatch.setattr(type(caller), "call", send_twice)
        await second.resolve("a")
        second.machine.freeze()
        await first.rename("a", "c")
        assert not second.is_cached("a")

    with_kernels(work)


def shorten_interests(monkeypatch, seconds) -> None:
    monkeypatch.setattr("blockstore.volume.serving.watching.interests.SUBJECT_IDLE_SECONDS", seconds)
    monkeypatch.setattr("blockstore.gateway.fuse.interest.SUBJECT_IDLE_SECONDS", seconds)
    monkeypatch.setattr("blockstore.volume.serving.watching.interests.OFFER_SECONDS", 0.3)
    monkeypatch.setattr("blockstore.gateway.fuse.cache.kernel_names.PRUNE_REPORTS", 3)
    monkeypatch.setattr("blockstore.gateway.fuse.cache.kernel_names.PRUNE_SECONDS", 0.5)


@pytest.mark.parametrize("seed", seeds(6))
def test_random_changes_with_pauses_and_failovers(seed, monkeypatch) -> None:
    rng = random.Random(seed)
    monkeypatch.setattr(name_expiry, "can_expire_entries", lambda: seed % 4 > 0)
    monkeypatch.setattr("blockstore.gateway.fuse.cache.kernel_names.CONTENDED_SECONDS", 1.0)

    if seed % 3:  # The mounts often give up directories.
        shorten_interests(monkeypatch, rng.choice([0.0, 0.5, 2.0]))
    if seed % 3 == 2:  # The owner's record overflows.
        monkeypatch.setattr(
            "blockstore.volume.serving.watching.interests.SUBJECTS_MAX", rng.choice([8, 20, 40])
        )
        monkeypatch.setattr("blockstore.volume.serving.watching.interests.SILENT_SECONDS", 2.5)

    async def poll(kernel) -> None:
        while True:
            await kernel.resolve(rng.choice("abcdef"), rng.choice([0, 0, 0.05, 0.9]))
            await trio.sleep(rng.random() * (15 if seed % 3 and rng.random() < 0.3 else 0.2))

    async def freeze(kernels) -> None:
        while True:
            await trio.sleep(rng.random() * 6)
            machine = rng.choice(kernels).machine
            machine.freeze()
            try:
                await trio.sleep(rng.choice([0.2, 1.5, 3]))
            finally:
                machine.thaw()

    async def change_and_check(tree, kernels, names, folder="") -> None:
        entries = {name: await tree.stat(name) for name in names if name in "ab" and not folder}
        for _ in range(40):
            client, (name, other) = rng.choice([tree, *kernels]), rng.sample(names, 2)
            path, other_path = (folder * (client is tree) + each for each in (name, other))
            if name not in entries:
                await (client.mkdir(path) if rng.random() < 0.7 else client.symlink("x", path))
                entries[name] = await tree.stat(folder + name, follow_symlinks=False)
            elif rng.random() < 0.25:
                await (client.rmdir if stat.S_ISDIR(entries.pop(name).st_mode) else client.unlink)(path)
            elif other in entries:
                await client.exchange(path, other_path)
                entries[name], entries[other] = entries[other], entries[name]
            else:
                await client.rename(path, other_path)
                entries[other] = entries.pop(name)
            for kernel in rng.sample(kernels, 1 if folder else 2):
                for each in (name, other):
                    assert await kernel.resolve(each) == (entries[each].st_ino if each in entries else 0)
            await trio.sleep(rng.choice([0, 0, 0, 8 if folder and seed % 3 else 1]) * rng.random())

    async def work(case, tree, *kernels) -> None:
        await tree.mkdir("sub")
        inner = [await kernel.enter("sub") for kernel in kernels]
        polls = ((poll, kernel) for kernel in (*kernels, *inner))
        for task in ((case.kill_nodes, rng), (freeze, kernels), *polls):
            case.nursery.start_soon(*task)
        in_root = ((change_and_check, tree, kernels, names) for names in ("ace", "bdf"))
        await seconds_of(*in_root, (change_and_check, tree, inner, "abc", "sub/"))

    with_kernels(work, 3)
