"""The operator of a simulated pair: its procedures, and the rules that hold after each of them."""

from __future__ import annotations

import random
import re
from collections.abc import Iterable
from contextlib import suppress

import trio

from blockstore.client.history import fetch_snapshots
from blockstore.client.session import VolumeSession
from blockstore.codec.messages import ListKeys
from blockstore.errors import BlockStoreError, Corrupt, ProtocolViolation, ReadOnlyVolume, Unavailable
from blockstore.mirroring.copying.cycle import CycleProgress
from blockstore.mirroring.copying.window import Window
from blockstore.mirroring.volumes import pair_driver
from tests.support.simulation.mirroring.faults import Fault
from tests.support.simulation.mirroring.observer import SiteObserver, VolumeHistory, summarize
from tests.support.simulation.mirroring.sites import Operation, SimProcess
from tests.support.simulation.mirroring.volumes import TIMEOUT_SECONDS

ATTEMPTS_MAX = 5
"""Attempts without faults after which an operation must have succeeded. Another copier can fail one."""


async def sync(peer: VolumeSession, local: VolumeSession) -> None:
    await pair_driver.sync_pair(peer, local, window=Window(), timeout=TIMEOUT_SECONDS)


async def demote(peer: VolumeSession, local: VolumeSession) -> None:
    await pair_driver.demote(local, timeout=TIMEOUT_SECONDS)


async def promote(peer: VolumeSession, local: VolumeSession) -> None:
    await pair_driver.promote(peer, local, window=Window(), timeout=TIMEOUT_SECONDS)


async def force(peer: VolumeSession, local: VolumeSession) -> None:
    await pair_driver.force_promote(local, timeout=TIMEOUT_SECONDS)


class SimPair:
    """A volume and its mirror. Procedures run one at a time, but their processes and writers outlive them."""

    def __init__(
        self, primary: SiteObserver, history: VolumeHistory, nursery: trio.Nursery, rng: random.Random
    ) -> None:
        self.primary, self._history, self._nursery, self._rng = primary, history, nursery, rng
        self.counts = history.counts
        self.n_faults = 0
        self.last_error: BaseException | None = None
        self._running: dict[SimProcess, trio.Event] = {}
        self._paused: list[SimProcess] = []
        self._n_promotions = 0  # Running or paused.
        self._is_switching = False
        self._n_switches = 0
        self._was_forced = False
        self._fork = 0  # The moment from which the last forced promotion continued.

    @property
    def mirror(self) -> SiteObserver:
        return self.primary.peer

    # --- Processes

    async def attempt(self, at: SiteObserver, operation: Operation, fault: Fault | None = None) -> bool:
        """Run an operation in a new process until it ends or is paused. Return True if it succeeded."""
        process = SimProcess(at.site, self._history.model.kind)
        ended = self._running[process] = trio.Event()
        returns, is_successful = trio.Event(), False

        async def run() -> None:
            nonlocal is_successful
            self._n_promotions += operation is promote
            is_successful = await self._run(process, at, operation)
            self._n_promotions -= operation is promote
            del self._running[process]
            ended.set()
            returns.set()

        def on_strike(struck: Fault) -> None:
            self.n_faults += 1
            self.counts[f"{operation.__name__}: {struck.kind}"] += 1
            if struck.kind == "pause":
                self._paused.append(process)
                returns.set()

        if fault is not None:
            fault.arm(process, self._rng, on_strike)
        self._nursery.start_soon(run)
        await returns.wait()
        if fault is not None and at is self.mirror and not self._is_switching:
            await at.check_reader()
        return is_successful

    async def _run(self, process: SimProcess, at: SiteObserver, operation: Operation) -> bool:
        name, log = operation.__name__, at.site.world.log
        floor, n_switches = self.primary.head, self._n_switches
        is_ordinary_cycle = operation is sync and at is self.mirror and not self._is_switching
        self.counts["concurrent processes"] += sum(other.site is at.site for other in self._running) > 1
        log(f"{name} starts", at.site.name)
        is_successful = False
        try:
            is_successful = await process.run(operation)
        except* Corrupt, ProtocolViolation:
            raise
        except* BlockStoreError as errors:
            self.last_error = errors
            log(f"{name} fails: {errors.exceptions[0]!r}", at.site.name)
        log(f"{name} ends after {process.n_steps} steps", at.site.name)
        if is_successful and is_ordinary_cycle:
            shown = await at.check_reader()
            assert shown >= floor or n_switches != self._n_switches, (
                f"a successful cycle left {at.site.name} at moment {shown}, before {floor}"
            )
        return is_successful

    async def complete(self, at: SiteObserver, operation: Operation, faults: Iterable[Fault] = ()) -> None:
        """Repeat an operation until it succeeds, first with each of the faults and then without."""
        for fault in (*faults, *[None] * ATTEMPTS_MAX):
            if await self.attempt(at, operation, fault):
                return
        raise AssertionError(f"{operation.__name__} keeps failing at {at.site.name}") from self.last_error

    def resume_paused(self) -> None:
        """Let the paused processes continue with what they knew before the pause."""
        while self._paused:
            self.counts["resumed processes"] += 1
            self._paused.pop().thaw()

    async def resume_on_exit(self) -> None:
        """Wait until canceled, and then thaw the processes, which could not be canceled otherwise."""
        try:
            await trio.sleep_forever()
        finally:
            self.resume_paused()

    async def drain(self) -> None:
        """Wait until no process is left."""
        while self._running:
            self.resume_paused()
            with trio.move_on_after(0.5):  # A process may still be on its way to a pause.
                await next(iter(self._running.values())).wait()

    # --- Procedures

    async def interrupt_transfer(self) -> None:
        """Stop a copier as soon as it has written a key, so that the mirror has unpublished changes."""
        await self.primary.write(3)

        async def copy_one_batch(peer: VolumeSession, local: VolumeSession) -> None:
            def stop(progress: CycleProgress) -> None:
                if progress.n_keys:
                    raise Unavailable("The simulation interrupts the transfer.")

            await pair_driver.sync_pair(peer, local, window=Window(), progress=stop)

        await self.attempt(self.mirror, copy_one_batch)
        await self.mirror.check_reader()

    async def switch_over(self, demote_faults: Iterable[Fault], promote_faults: Iterable[Fault]) -> None:
        """Demote the primary during writes, promote the mirror, and check that nothing is lost."""
        old, new = self.primary, self.mirror
        await self.check_promotion_is_refused(new)
        self._begin_switch()
        await self._demote(demote_faults)
        await self.check_promotion_is_refused(old)
        await self._take_over(promote_faults)
        self._end_switch(new, "planned switchovers")
        await self.check_one_primary()

    async def force_over(
        self, faults: Iterable[Fault], sync_faults: Iterable[Fault], *, demotes: bool
    ) -> None:
        """Promote the mirror by force, write at both sites, and let the lower generation follow."""
        old, new = self.primary, self.mirror
        self._begin_switch()
        self._was_forced = True
        if demotes:
            await self._finish_promotions()
            await self._demote(())
        old.must_accept_writes = False  # Its own copier demotes it as soon as it sees the promotion.
        if not await self._force(new, faults):
            await self._step_down_again(sync_faults, is_peer_demoted=demotes)
            return
        await old.write(self._rng.randrange(3))
        await self.complete(new, sync)  # The new primary must ignore the old one.
        await new.write(self._rng.randrange(3))
        await self._step_down(old, sync_faults)
        new.expected_snapshots &= (await new.fetch_snapshots()).keys()
        self._end_switch(new, "forced switchovers")
        await self.check_one_primary()

    async def _step_down(self, site: SiteObserver, faults: Iterable[Fault]) -> None:
        """Let the site of the lower generation follow during writes, and check that it keeps them."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(site.write, self._rng.randrange(4))
            for fault in faults:
                await self.attempt(site, sync, fault)
            if (await site.fetch_role()).role != "mirror":
                await self.complete(site, sync)
        await self._keep_diverged_writes(site)

    async def _step_down_again(self, faults: Iterable[Fault], *, is_peer_demoted: bool) -> None:
        """Check a forced mirror that had missed a forced promotion of its peer, which therefore leads."""
        leader, forced = self.primary, self.mirror
        leader.must_accept_writes = not is_peer_demoted
        await forced.write(self._rng.randint(1, 3))
        await self.complete(leader, sync)  # The leader must ignore the lower generation.
        await leader.write(self._rng.randrange(3))
        await self._step_down(forced, faults)
        forced.expected_snapshots &= (await forced.fetch_snapshots()).keys()
        if is_peer_demoted:  # Neither site is writable now.
            await self._take_over(())
        self._end_switch(forced if is_peer_demoted else leader, "outranked promotions")
        await self.check_one_primary()

    async def cancel_demotion(self, faults: Iterable[Fault]) -> None:
        """Demote the primary and take that back by force."""
        site = self.primary
        self._begin_switch()
        self._was_forced = True
        await self._finish_promotions()
        await self._demote(())
        expected = site.head_moment.content
        await self._force(site, faults)
        assert site.head_moment.content == expected, "a canceled demotion lost writes"
        self._end_switch(site, "canceled demotions")

    async def _finish_promotions(self) -> None:
        """Finish paused `promote` commands, which would rightly accept the next demotion as their own."""
        if self._n_promotions:
            await self.drain()

    def _begin_switch(self) -> None:
        self._is_switching = True
        self._n_switches += 1

    def _end_switch(self, primary: SiteObserver, count: str) -> None:
        self.primary, self._is_switching = primary, False
        self.counts[count] += 1

    async def _demote(self, faults: Iterable[Fault]) -> None:
        site = self.primary
        site.must_accept_writes = False
        async with trio.open_nursery() as nursery:
            nursery.start_soon(site.write, self._rng.randrange(6))
            await self.complete(site, demote, faults)
        await site.stop_writing()
        await site.check_read_only()

    async def _take_over(self, faults: Iterable[Fault]) -> None:
        old, new = self.primary, self.mirror
        await self.complete(new, promote, faults)
        content = await new.read()
        assert content == old.head_moment.content, f"a planned switchover lost writes: {summarize(content)}"
        await new.start_writing(old.head)

    async def _force(self, site: SiteObserver, faults: Iterable[Fault]) -> bool:
        """Promote a site by force, and return True if it leads the pair."""
        is_alone = not set(self._running) - set(self._paused)
        before = await site.read()
        await self.complete(site, force, faults)
        content = await site.read()
        head = self._history.find(content, f"{site.site.name} after a forced promotion")
        assert content == before or not is_alone, "a forced promotion changed what readers saw"
        self._fork = head
        ours, theirs = await site.fetch_role(), await site.peer.fetch_role()
        if ours.role == "primary" and ours.generation >= theirs.generation:
            await site.start_writing(head)
            return True
        assert site is self.mirror, "a canceled demotion does not lead"
        assert theirs.was_forced, "a forced promotion yields to a generation that was not forced"
        with suppress(ReadOnlyVolume):  # Its own copier may have demoted it already.
            await site.start_writing(head, must_accept_writes=False)
        return False

    async def _keep_diverged_writes(self, old: SiteObserver) -> None:
        """Check that the old primary's last state is in a snapshot, and expect that snapshot from now on."""
        await old.stop_writing()
        expected = old.head_moment.content
        if expected == self._history.moments[self._fork].content:
            return
        for name in await old.fetch_snapshots():
            if re.fullmatch(r"diverged-[0-9a-f+]+", name) and await old.read_snapshot(name) == expected:
                records = await fetch_snapshots(old.session, TIMEOUT_SECONDS)
                assert any(record.name == name and record.held for record in records), f"{name} is not held"
                self._history.snapshots[name] = expected
                old.expected_snapshots.add(name)
                self.counts["diverged snapshots"] += 1
                return
        raise AssertionError(f"the diverged writes of {old.site.name} are lost")

    async def delete_common_snapshots(self, site: SiteObserver) -> None:
        """Delete the copier's snapshots, as a user might, so that it must find another base."""
        for name in await site.fetch_snapshots():
            if name.startswith("mirror-"):
                try:
                    await site.delete_snapshot(name)
                except BlockStoreError:
                    continue  # It is published, or a copier has deleted it.
                self.counts["deleted bases"] += 1

    # --- Checks

    async def check_promotion_is_refused(self, site: SiteObserver) -> None:
        """Check that a site to which the peer has not handed over stays read-only."""
        await self.attempt(site, promote)
        state = await site.fetch_role()
        assert state.role != "primary", f"{site.site.name} became primary without a handover or force"

    async def check_one_primary(self) -> None:
        roles = [(await site.fetch_role()).role for site in (self.primary, self.mirror)]
        assert roles[0] == "primary", f"the primary {self.primary.site.name} has become {roles[0]}"
        assert roles[1] != "primary", "there are two primaries without force"

    async def check_converges(self) -> None:
        """Stop all processes, run a cycle, and compare both sites with the model and with each other."""
        await self.drain()
        primary, mirror = self.primary, self.mirror
        async with primary.writing:
            await self.complete(mirror, sync)
            await self.check_one_primary()
            for site in (primary, mirror):
                content = await site.read()
                assert content == primary.head_moment.content, (
                    f"{site.site.name} differs from moment {primary.head}: {summarize(content)}"
                )
                await site.check_snapshots()
            assert await self._list_versions(primary) == await self._list_versions(mirror), "the keys differ"
            theirs, ours = await primary.fetch_snapshots(), await mirror.fetch_snapshots()
            for name in theirs.keys() & ours.keys() & self._history.snapshots.keys():
                assert theirs[name] == ours[name], f"snapshot {name} has different times at the two sites"
        await mirror.check_read_only()

    async def _list_versions(self, site: SiteObserver) -> list[tuple[object, ...]]:
        """List the keys. Sequences are etags and inode numbers, and only force may make them differ."""
        page = await site.session.fetch_page(ListKeys(), TIMEOUT_SECONDS)
        assert not page.more
        return [
            (entry.key, entry.meta, entry.size, entry.crc, self._was_forced or entry.sequence)
            for entry in page.entries
        ]
