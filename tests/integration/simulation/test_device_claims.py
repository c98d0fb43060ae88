"""Seeded simulation of two NBD gateways, their guests and an operator on one block device.

The exports, claims and state files are real. The journal is a model that delays requests, applies those of
crashed gateways and loses responses. A gateway can crash at every request and every change of a state file.
Spans are not merged.
"""

from __future__ import annotations

import itertools
import random
from collections import Counter
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from blockstore.codec.messages import ABSENT, ANY, WriteResponse
from blockstore.devices import claims, fencing
from blockstore.devices.writing import DeviceWriter
from blockstore.errors import PreconditionFailed, TakenOver, Unavailable, no_object
from blockstore.gateway.nbd import claims_driver, writer_tokens
from blockstore.gateway.nbd.export import NbdExport
from blockstore.models import block
from blockstore.models.device_claim import CLAIM_KEY, ClaimState, decode_claim

SECONDS = 150


class Crash(Exception):
    """The gateway process has died."""


class World:
    """The journal of the device, and the checks on every change that it applies."""

    def __init__(self, seed, nursery):
        self.rng, self.nursery = random.Random(seed), nursery
        self.has_plain_writers = seed % 2
        self.has_faults = True
        self.keys, self.sequence = {}, 0
        self.writers = []  # The writers, in the order of their turns.
        self.running = {}  # The gateway of each guest that has neither shut down nor been killed.
        self.names = itertools.count(1)
        self.is_fenced = False
        self.counts = Counter()

    def chance(self, probability):
        return self.has_faults and self.rng.random() < probability

    async def pause(self, seconds):
        await trio.sleep(self.rng.expovariate(1 / seconds))

    def record(self):
        return decode_claim(self.keys[CLAIM_KEY].meta) if CLAIM_KEY in self.keys else None

    def apply(self, batch, payload, gateway):
        for key, expected in (*batch.conditions, *((put.key, put.expected) for put in batch.changes)):
            if expected not in (ANY, self.keys[key].sequence if key in self.keys else ABSENT):
                return PreconditionFailed("stale")
        self.sequence += 1
        for put in batch.changes:
            self.keys[put.key] = SimpleNamespace(sequence=self.sequence, meta=put.meta)
            if put.key == CLAIM_KEY:
                self._check_claim_change(gateway)
        if payload:
            assert gateway is None or not self.is_fenced, "a gateway wrote to a fenced device"
            writer = int.from_bytes(payload[0][:4])
            if self.writers[-1:] != [writer]:
                assert writer not in self.writers, "a writer resumed after another one wrote"
                self.writers.append(writer)
        return WriteResponse(self.sequence)

    def _check_claim_change(self, gateway):
        state = self.record().state
        self.counts[state.name] += 1
        if state is ClaimState.RELEASED and self.is_fenced:
            assert gateway.has_forgotten, "a fence was lifted without `nbd forget`"
        elif state is ClaimState.RELEASED:
            assert self.record().server == gateway.name, "a gateway released another gateway's claim"
            last_writer = self.writers[-1] if self.writers else 0
            assert self.running.get(last_writer) is not gateway, "the claim of a running guest was released"
        else:
            assert not self.is_fenced, "a claim replaced a fence"
        self.is_fenced = state is ClaimState.FENCED


class Session:
    """The session of one process with the modeled journal."""

    name, volume, is_over = "vm", 7, False

    def __init__(self, world, gateway=None):
        self._world, self._gateway, self.is_dead = world, gateway, False
        caller = SimpleNamespace(now=trio.current_time, sleep=trio.sleep)
        self.cluster = SimpleNamespace(caller=caller, rng=world.rng, cluster_id="store")

    def step(self):
        if self._gateway is not None and self._world.chance(0.01):
            self.is_dead = True
        if self.is_dead:
            raise Crash

    async def _travel(self):
        await self._world.pause(0.05)
        self.step()

    async def fetch(self, *_):
        await self._travel()
        return 1, block.encode_header(block.BLOCK_BYTES)

    async def fetch_entry(self, key, *_):
        await self._travel()
        if key not in self._world.keys:
            raise no_object(key)
        return self._world.keys[key]

    async def request(self, batch, _timeout, payload=()):
        await self._travel()
        if self._world.chance(0.04):
            self._world.nursery.start_soon(self._apply_late, batch, payload)
            self.is_dead = self._gateway is not None and self._world.chance(0.5)
            self.step()
            raise Unavailable("The response was lost.")
        result = self._world.apply(batch, payload, self._gateway)
        await self._travel()
        if isinstance(result, Exception):
            raise result
        return result

    async def _apply_late(self, batch, payload):
        await self._world.pause(1)
        self._world.apply(batch, payload, self._gateway)


class CrashingTokens(writer_tokens.WriterTokenStore):
    def __init__(self, directory, session):
        super().__init__(directory)
        self._session = session

    def _write(self, *args):
        self._session.step()
        super()._write(*args)

    def _remove(self, name, *kinds):
        for kind in kinds:
            if self.path(name, kind).exists():
                self._session.step()
                super()._remove(name, kind)


class Gateway:
    """A gateway that restarts after each crash, with one guest at a time and a client that only probes."""

    def __init__(self, world, directory):
        directory.mkdir()
        self.world, self.name, self.has_forgotten = world, directory.name, False
        self.operator = writer_tokens.WriterTokenStore(directory)
        self.n_clients = 0
        self._start()

    def _start(self):
        self.session = Session(self.world, self)
        self.tokens = CrashingTokens(self.operator.directory, self.session)
        self._replace_export()

    def _replace_export(self):
        self.export = NbdExport(self.session, 0, self.tokens, start_task=lambda _: None, server=self.name)

    async def connect(self):
        if self.session.is_dead:
            self.world.counts["restart"] += 1
            self._start()
        while True:
            export = self.export
            try:
                await export.prepare()
                return export, export.clients.open()
            except TakenOver:
                if not await export.is_forgotten():
                    raise
                if self.export is export:
                    self._replace_export()

    async def write(self, export, client, name):
        export.clients.note_write(client)
        try:
            await export.changes.execute(export.changes.enter(0, block.BLOCK_BYTES, block_of(name)))
        except TakenOver:
            export.clients.note_refusal()
            raise

    async def run_guest(self):
        """Write through several connections, then shut down or get killed."""
        world, name = self.world, next(self.world.names)
        world.running[name] = self
        for n_left in reversed(range(world.rng.randint(1, 4))):
            with suppress(Crash, TakenOver):
                export, client = await self.connect()
                is_clean = not n_left and world.rng.random() < 0.8
                try:
                    for _ in range(world.rng.randint(0, 3)):
                        await self.write(export, client, name)
                        await world.pause(0.5)
                except TakenOver:
                    is_clean = True  # The guest tears the connection down in order to reconnect.
                if not n_left:
                    del world.running[name]
                export.session.step()
                await export.disconnect(client, is_clean=is_clean)
            await world.pause(1)
        world.running.pop(name, None)

    async def run_guests(self):
        while self.world.has_faults:
            await self.run_guest()
            await self.world.pause(4)
            if self.world.chance(0.6) and not self.n_clients:
                self.has_forgotten |= self.operator.forget("vm")

    async def run_probes(self):
        while self.world.has_faults:
            self.n_clients += 1
            with suppress(Crash, TakenOver):
                export, client = await self.connect()
                await self.world.pause(0.2)
                export.session.step()
                await export.disconnect(client, is_clean=True)
            self.n_clients -= 1
            if self.session.is_dead and not self.world.has_plain_writers:
                self.operator.forget_unwatched("vm")
            await self.world.pause(2)


def block_of(name):
    return memoryview(name.to_bytes(4) * (block.BLOCK_BYTES // 4))


async def run_operator(world):
    session = Session(world)
    while world.has_faults:
        await world.pause(8)
        with suppress(PreconditionFailed, TakenOver, Unavailable):
            if world.has_plain_writers and world.chance(0.4):
                writer = await fencing.take_over(session, trio.Event, None)
            else:
                writer = await claims.take_over_unclaimed(session, trio.Event, None, force=world.chance(0.5))
            await DeviceWriter(session, writer, None).write(0, block_of(next(world.names)))


async def simulate(seed, directory):
    async with trio.open_nursery() as nursery:
        world = World(seed, nursery)
        gateways = [Gateway(world, directory / f"{seed}-{name}") for name in "ab"]
        for gateway in gateways:
            nursery.start_soon(gateway.run_guests)
            nursery.start_soon(gateway.run_probes)
        nursery.start_soon(run_operator, world)
        await trio.sleep(SECONDS)
        world.has_faults = False
    for gateway in gateways:  # Either gateway can recover the device by itself.
        for _ in range(2):
            gateway.has_forgotten |= gateway.operator.forget("vm")
            with suppress(TakenOver):
                export, client = await gateway.connect()
                await export.disconnect(client, is_clean=True)
        await gateway.write(*await gateway.connect(), next(world.names))
    return world.counts + Counter(turns=len(world.writers))


@pytest.mark.parametrize("first_seed", [0, 10, 20])
def test_two_writers_never_both_succeed(first_seed, tmp_path, monkeypatch):
    async def call_inline(function, *args):
        return function(*args)

    monkeypatch.setattr(claims_driver, "_in_thread", call_inline)
    monkeypatch.setattr(
        writer_tokens, "write_secret_file", lambda path, data, _: Path(path).write_bytes(data)
    )
    counts = Counter()
    for seed in range(first_seed, first_seed + 10):
        print(f"seed {seed}")
        monkeypatch.setattr(trio._core._run, "_ALLOW_DETERMINISTIC_SCHEDULING", True)
        monkeypatch.setattr(trio._core._run, "_r", random.Random(seed))
        counts += trio.run(simulate, seed, tmp_path, clock=trio.testing.MockClock(autojump_threshold=0))
    assert all(counts[event] >= 5 for event in ("CLAIMED", "RELEASED", "FENCED", "restart", "turns")), counts
