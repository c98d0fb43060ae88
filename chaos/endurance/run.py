"""The phases of an endurance run: fill the store, use it under faults, let it settle, and verify it."""

from __future__ import annotations

import itertools
import os
import time
from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from statistics import median

import trio

from blockstore import aio
from blockstore.ids import KiB, MiB
from blockstore.node import scrub
from blockstore.volume.chunks import parity_pace
from blockstore_cli.dev import wait_until_settled
from chaos.endurance.disruptions import Disruptions
from chaos.endurance.gateways import create_volumes, start_gateways
from chaos.endurance.growth import find_growth
from chaos.endurance.report import EnduranceReport, describe_failure
from chaos.endurance.sampler import SAMPLE_SECONDS, ResourceSampler
from chaos.endurance.site import LOCATION, ModestCluster
from chaos.endurance.users.backups import BackupUser
from chaos.endurance.users.base import EnduranceUser, UserProcess, UserSettings, check
from chaos.endurance.users.database import DatabaseUser
from chaos.endurance.users.s3 import BulkUser, LogUser, QueueUser, VersionUser
from chaos.endurance.users.training import CheckpointUser, DatasetUser

USERS: dict[str, type[EnduranceUser]] = {
    "database": DatabaseUser,
    "checkpoints": CheckpointUser,
    "samples": DatasetUser,
    "documents": VersionUser,
    "queue": QueueUser,
    "logs": LogUser,
    "media": BulkUser,
    "archive": BulkUser,
    "backups": BackupUser,
}
FILL_MIN = 0.9
PHASE_SECONDS_MAX = 900.0
STEP_SECONDS_MAX = 300.0
QUIET_SECONDS = 15.0
QUIET_BYTES_PER_SECOND = 256 * KiB
"""The limit for the writes of all disks together, and for the heartbeats on each link."""


def run_endurance(settings: UserSettings, report: EnduranceReport) -> None:
    """Run the test in `settings.directory`, and add its violations to the report."""
    directory = settings.directory
    with ExitStack() as stack:
        site = stack.enter_context(ModestCluster(directory, settings.profile, settings.source))
        wait_until_settled(site.cluster)
        os.environ.update(BLOCKSTORE=LOCATION, BLOCKSTORE_CREDENTIALS=str(site.cluster.credentials))
        os.environ.update({f"XDG_{name}_HOME": str(directory) for name in ("CACHE", "CONFIG", "STATE")})
        create_volumes(settings.profile)
        clients = start_gateways(stack, directory, settings.source)
        users = {name: UserProcess(stack, kind, name, settings, report.fail) for name, kind in USERS.items()}
        clients["dataset reader"] = users["samples"].pid

        async def supervise() -> None:
            async with aio.connect() as store:
                await _Supervisor(site, store, users, clients, report).run()

        try:
            trio.run(supervise)
        except BaseException as error:  # An error of the cleanup would otherwise hide it.
            report.problems += describe_failure(error)
        finally:
            for name, user in users.items():
                report.totals[f"longest step of {name} (s)"] = user.counters.longest_seconds


class _Supervisor:
    def __init__(
        self,
        site: ModestCluster,
        store: aio.Store,
        users: dict[str, UserProcess],
        clients: dict[str, int],
        report: EnduranceReport,
    ) -> None:
        self._site, self._store, self._users, self._report = site, store, list(users.values()), report
        self._sampler = ResourceSampler(site, store, users, clients, report)
        self._disruptions = Disruptions(site, store, report)

    async def run(self) -> None:
        with self._phase("Preparing the users"):
            for user in self._users:
                await user.wait()
        async with trio.open_nursery() as nursery:
            for user in self._users:
                nursery.start_soon(user.wait)  # It ends only with a failure.
            nursery.start_soon(self._monitor)
            nursery.start_soon(self._advance_calendar)
            with self._phase("Filling the store"):
                while self._sampler.fill < FILL_MIN:  # noqa: ASYNC110
                    await trio.sleep(1)
            await self._endure()
            nursery.cancel_scope.cancel()
        with self._phase("Stopping the users"):
            await _advance(self._users)
        with self._phase("Waiting for background work to end"):
            await self._settle()
        with self._phase("Verifying all data after a crash of all daemons"):
            await self._disruptions.crash_all()
            await _advance(self._users[:-1])
        with self._phase("Restoring the backups"):
            await _advance(self._users[-1:])

    async def _endure(self) -> None:
        report, sampler = self._report, self._sampler
        report.series.clear()
        report.began = time.monotonic()
        written_bytes, live_bytes = map(sampler.sum_counters, ("written_bytes", "live_bytes"))
        await self._disruptions.run()
        final_bytes = sampler.sum_counters("live_bytes")
        turns = (
            sampler.sum_counters("written_bytes") - written_bytes - final_bytes + live_bytes
        ) / final_bytes
        fill = median(value for _, value in report.series["fill of the usable share"])
        report.totals |= {
            "overwrites of the live data": turns,
            "live data (MiB)": final_bytes / MiB,
            "fill": fill,
        }
        report.problems += find_growth(report.series, report.profile.seconds)
        if turns < report.profile.turns:
            report.problems.append(f"The users overwrote the live data only {turns:.2f} times.")
        if fill < FILL_MIN:
            report.problems.append(f"The data filled only {fill:.0%} of the usable share.")

    async def _monitor(self) -> None:
        while True:
            await self._sampler.sample()
            for user in self._users:
                seconds = time.monotonic() - (user.counters.step_began or time.monotonic())
                self._report.record(f"age of the current step (s): {user.name}", max(0.0, seconds))
                check(seconds < STEP_SECONDS_MAX, f"The user {user.name} has been stuck for {seconds:.0f} s.")
            await trio.sleep(SAMPLE_SECONDS)

    async def _advance_calendar(self) -> None:
        for day in itertools.count(1):
            await trio.sleep(self._report.profile.day_seconds)
            self._site.set_day(day)
            written = self._sampler.sum_counters("written_bytes") / MiB
            self._report.write()
            self._report.log(f"Day {day}: {written:.0f} MiB written, fill {self._sampler.fill:.0%}")

    async def _settle(self) -> None:
        while True:
            before = self._sampler.read_moved_bytes()
            await trio.sleep(QUIET_SECONDS)
            links, reads, writes = (
                (new - old) / QUIET_SECONDS
                for old, new in zip(before, self._sampler.read_moved_bytes(), strict=True)
            )
            status = await self._store.status()
            self._report.log(
                f"KiB/s: links {links / KiB:.0f}, reads {reads / KiB:.0f}, writes {writes / KiB:.0f}"
            )
            n_nodes = len(self._site.nodes)
            is_quiet = (  # Scrubs and parity checks are periodic. A byte of the latter crosses two links.
                writes < QUIET_BYTES_PER_SECOND
                and reads < n_nodes * (scrub.RATE_MIN + parity_pace.EXTRA_RATE)
                and links < n_nodes * (QUIET_BYTES_PER_SECOND + 2 * parity_pace.EXTRA_RATE)
            )
            if is_quiet and not status.severity and not status.repairs:
                return
            for fact in status.facts:
                self._report.log(f"   {fact.what}")

    @contextmanager
    def _phase(self, title: str) -> Generator[None]:
        self._report.log(title)
        with trio.move_on_after(PHASE_SECONDS_MAX) as scope:
            yield
        check(not scope.cancelled_caught, f"{title} took more than {PHASE_SECONDS_MAX:.0f} s.")


async def _advance(users: list[UserProcess]) -> None:
    async with trio.open_nursery() as nursery:
        for user in users:
            user.advance()
            nursery.start_soon(user.wait)
