"""Seeded overwrites of four buckets that fill small disks to their usable share (invariant 22)."""

import random

import trio

from blockstore.admin.stored_policy import pin_stored_domain
from blockstore.ids import KiB, MiB
from blockstore.placement.policy import Policy
from tests.support.simulation.small_disks import resize_disks

DISK_BYTES = 32 * MiB
"""The smallest disk for which the invariant holds, at the scale of `small_disks.SCALED`."""


class SteadyWorkload:
    def __init__(self, case, policy, seed):
        self.case, self.policy, self.rng = case, Policy.parse(policy), random.Random(seed)
        self.pool = self.rng.randbytes(MiB)
        self.value_bytes = 32 * KiB * min(2, self.policy.n)
        self.buckets, self.starts = [], []  # The offset in the pool of each object's content, by bucket.

    async def create(self, disk_bytes=DISK_BYTES):
        n_nodes = len(self.case.cluster.nodes)
        await resize_disks(self.case, [disk_bytes] * n_nodes)
        await self.create_buckets(n_nodes * disk_bytes)

    async def create_buckets(self, capacity_bytes):
        self.n_values_max = capacity_bytes * self.policy.k // self.policy.n // self.value_bytes
        policy = pin_stored_domain(self.policy.text, len(self.case.cluster.nodes))
        for number in range(4):
            self.buckets.append(await self.case.store.create_bucket(f"b{number}", policy=policy))
            self.starts.append({})

    async def put(self, number, name):
        start = self.rng.randrange(len(self.pool) - self.value_bytes)
        await self.buckets[number].put(name, self.pool[start : start + self.value_bytes])
        self.starts[number][name] = start

    async def load(self, number, share):
        """Add objects that take `share` of the capacity."""
        for _ in range(int(share * self.n_values_max)):
            await self.put(number, f"{self.rng.getrandbits(64):x}")

    async def overwrite(self, number, turns):
        names = list(self.starts[number])
        for _ in range(int(turns * len(names))):
            await self.put(number, self.rng.choice(names))

    async def delete_every(self, number, step):
        names = list(self.starts[number])[::step]
        await self.buckets[number].delete_many(names)
        for name in names:
            del self.starts[number][name]

    async def in_parallel(self, work, numbers, *args):
        async with trio.open_nursery() as nursery:
            for number in numbers:
                nursery.start_soon(work, number, *args)

    async def verify(self):
        for bucket, starts in zip(self.buckets, self.starts, strict=True):
            expected = [self.pool[start : start + self.value_bytes] for start in starts.values()]
            is_intact = await bucket.read_many(list(starts)) == expected
            assert is_intact, bucket.name

    async def check_that_work_ends(self):
        async def count_packed():
            await trio.sleep(5)
            return [(await bucket.facts())["packed_bytes"] for bucket in self.buckets]

        assert await count_packed() == await count_packed()
