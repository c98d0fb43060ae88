"""Concurrent small reads share requests without sharing failures, and outdated locations are dropped."""

import random
from collections import Counter

import pytest
import trio

from blockstore.client.cluster import ClusterSession
from blockstore.client.session import VolumeSession
from blockstore.codec import messages as m
from blockstore.codec.checksum import crc32c
from blockstore.errors import Corrupt, NotFound, no_object
from blockstore.ids import ChunkId, DiskId
from blockstore.runtime.combiner import BATCH_READS_MAX, CONCURRENT_READS_MIN, ReadCombiner
from blockstore.runtime.interfaces import Address, Payload, RpcResponse
from tests.unit.chunk.fake_nodes import VOLUME, FakeCluster, FakeFragment

OWNER = Address("owner", 99)
CHUNK = ChunkId(VOLUME, 1, 1)
KEYS = [b"%02d" % number for number in range(16)]
N_ALONE = CONCURRENT_READS_MIN - 1
"""The reads of a burst that are sent before there are enough to combine."""

pytestmark = pytest.mark.usefixtures("autojump_clock")


class Cluster(FakeCluster):
    """One storage node, and an owner that has no replica and returns values inline if `is_warm`."""

    def __init__(self):
        super().__init__(1)
        self.fragment = self.nodes[1].fragments[CHUNK] = FakeFragment(None)
        self.versions, self.sequence = {}, 0
        self.is_warm, self.lease_seconds = True, 0.0
        self.garbled = self.unreadable = None
        self.sent = Counter()
        for key in KEYS:
            self.put(key, key * 50)
        cluster = ClusterSession(self, [Address("node", 1)], random.Random(1))
        cluster.nodes.update(self.view())
        self.session = VolumeSession(cluster, "b", volume=VOLUME)
        self.session._owner = OWNER

    def put(self, key, value):
        extent = m.Extent(CHUNK, len(self.fragment.data), len(value), len(value), crc32c(value))
        self.fragment.data += value
        self.sequence += 1
        self.versions[key] = self.sequence, extent, value

    def respond(self, address, message, payload, deadline):
        op = message.op if address == OWNER else message
        self.sent[type(op)] += 1
        if address != OWNER:
            return super().respond(address, message, payload, deadline)
        is_single = isinstance(op, m.Lookup)
        wanted = [(op.key, (op.start, op.end))] if is_single else list(zip(op.keys, op.ranges, strict=True))
        if self.unreadable in dict(wanted):
            return self.now() + 0.001, Corrupt("The index", "checksum mismatch")
        data = bytearray()
        entries = [self.look_up(key, byte_range, op.want_data, data) for key, byte_range in wanted]
        if is_single and entries[0] is None:
            return self.now() + 0.001, no_object(op.key)
        placements = {CHUNK: m.Placement(k=1, m=0, disks=(DiskId(1),))}
        rest = placements, self.sequence, self.lease_seconds if op.want_lease else 0.0
        reply = m.Found(entries[0], *rest) if is_single else m.LookupManyResponse(tuple(entries), *rest)
        return self.now() + 0.001, RpcResponse(reply, Payload(memoryview(data)))

    def look_up(self, key, byte_range, want_data, data):
        if key not in self.versions:
            return None
        sequence, extent, value = self.versions[key]
        if not (self.is_warm and want_data):
            return m.Entry(key, sequence, b"", len(value), extent.crc, (extent,))
        part = value[slice(*m.clip(*byte_range, len(value)))]
        data += bytes(len(part)) if key == self.garbled else part
        return m.Entry(key, sequence, b"", len(value), extent.crc, (), len(part))

    async def get_all(self, keys=KEYS, start=0, end=-1):
        """Get the keys concurrently, beginning in order. Return each value or error type."""
        self.sent.clear()
        results, waiting = {}, list(keys)

        async def get():
            key = waiting.pop(0)
            try:
                results[key] = (await self.session.fetch(key, 0, start, end, None))[1]
            except (NotFound, Corrupt) as error:
                results[key] = type(error)

        async with trio.open_nursery() as nursery:
            for _ in keys:
                nursery.start_soon(get)
        return results

    def values(self, start=0, end=None):
        return {key: value[start:end] for key, (_, _, value) in self.versions.items()}


@pytest.mark.parametrize(("start", "end"), [(0, 100), (3, 8), (90, 200), (150, 200)])
async def test_concurrent_gets_share_a_lookup(start, end):
    cluster = Cluster()
    assert await cluster.get_all(KEYS, start, end) == cluster.values(start, end)
    assert cluster.sent == {m.Lookup: N_ALONE, m.LookupMany: 1}


@pytest.mark.parametrize("key", [KEYS[N_ALONE], KEYS[-2]], ids=["sender", "member"])
@pytest.mark.parametrize("fault", ["missing", "garbled", "unreadable"])
async def test_failure_of_one_get_affects_no_other(key, fault):
    cluster = Cluster()
    if fault == "missing":
        del cluster.versions[key]
    else:
        setattr(cluster, fault, key)
    assert await cluster.get_all() == {**cluster.values(), key: NotFound if fault == "missing" else Corrupt}


async def test_cold_values_share_node_requests_and_obtain_a_lease():
    cluster = Cluster()
    cluster.is_warm, cluster.lease_seconds = False, 1.0
    for _ in range(3):
        assert await cluster.get_all() == cluster.values()
    assert cluster.sent == {m.ReadFragments: N_ALONE + 1}


@pytest.mark.parametrize("keys", [KEYS[:1], KEYS], ids=["alone", "combined"])
async def test_gets_stop_reading_from_nodes_once_the_owner_has_the_value(keys):
    cluster = Cluster()
    cluster.is_warm = False
    await cluster.get_all(keys)
    for key in keys:
        cluster.put(key, b"new" + key)
    cluster.is_warm = True
    for _ in range(2):
        assert await cluster.get_all(keys[::-1]) == {key: b"new" + key for key in keys}
    assert not any(map(cluster.session._locations.find, keys))
    assert not cluster.sent[m.ReadFragments]


class Requests:
    """A combiner whose requests take a second and return their reads."""

    def __init__(self):
        self.combiner = ReadCombiner(FakeCluster(0))
        self.batches, self.results = [], {}
        self.scopes = {}

    async def send(self, group, reads, until):
        self.batches.append((list(reads), until))
        await trio.sleep(1)
        return reads

    async def read(self, waiting):
        read, group, until = waiting.pop(0)
        with trio.CancelScope() as self.scopes[read]:
            self.results[read] = await self.combiner.submit(group, read, until, self.send)

    def start(self, nursery, reads):
        waiting = list(reads)
        for _ in reads:
            nursery.start_soon(self.read, waiting)


async def test_read_does_not_join_a_request_that_was_sent():
    requests = Requests()
    async with trio.open_nursery() as nursery:
        requests.start(nursery, [("a", 0, 9), ("b", 0, 9)])
        await trio.sleep(0.5)
        requests.start(nursery, [("c", 0, 9)])
    assert requests.batches == [(["a", "b"], 9), (["c"], 9)]


@pytest.mark.parametrize("other", [("b", 1, 9), ("b", 0, 8)], ids=["other group", "earlier deadline"])
async def test_incompatible_reads_are_not_combined(other):
    requests = Requests()
    async with trio.open_nursery() as nursery:
        requests.start(nursery, [("a", 0, 9), other])
    assert sorted(requests.batches) == [(["a"], 9), (["b"], other[2])]


async def test_batches_are_bounded():
    requests = Requests()
    async with trio.open_nursery() as nursery:
        requests.start(nursery, [(number, 0, 9) for number in range(BATCH_READS_MAX + 1)])
    assert sorted(len(reads) for reads, _ in requests.batches) == [1, BATCH_READS_MAX]
    assert all(read == result for read, result in requests.results.items())


@pytest.mark.parametrize(
    ("canceled", "results"), [("a", {"b": None, "c": None}), ("b", {"a": "a", "c": "c"})]
)
async def test_cancellation_ends_only_its_own_read(canceled, results):
    requests = Requests()
    async with trio.open_nursery() as nursery:
        requests.start(nursery, [(read, 0, 9) for read in "abc"])
        await trio.sleep(0.5)
        requests.scopes[canceled].cancel()
    assert requests.results == results
