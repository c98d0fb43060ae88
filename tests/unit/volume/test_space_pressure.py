"""The rules for short disks: victims, admission, and the leases of owners on several nodes."""

import random
from itertools import pairwise

import pytest

from blockstore.codec.messages import Placement, SpaceOffer, SpaceState
from blockstore.ids import ChunkId, GiB, MiB
from blockstore.node.disk.workspace import MeasuredSpace, SpaceUse, Verdict, WorkspaceArbiter
from blockstore.placement.policy import Policy
from blockstore.placement.reclaim_timers import TIMERS, derive_timers
from blockstore.placement.reserves import workspace_bytes
from blockstore.volume.chunks.entry import DATA, ChunkEntry
from blockstore.volume.chunks.pressure import SpaceNeed, SpacePressure, find_overtaken
from blockstore.volume.chunks.victims import assess, choose_target, plan_pass

CAPACITY, CHUNK = 2 * GiB, 64 * MiB
NO_HEADROOM = MeasuredSpace(CAPACITY, workspace_bytes(CAPACITY))
POLICY = Policy.parse("replicated(3)")
SOURCE = Placement(1, 2, (1, 2, 3))
NONE = frozenset()


def victim(live_mib, padding_mib=0):
    entry = ChunkEntry(SOURCE, CHUNK, DATA, 1, CHUNK, live_mib * MiB)
    return assess(ChunkId(1, 1, live_mib), entry, POLICY, padding_mib * MiB, is_pinned=False)


def test_padding_is_not_garbage():
    assert victim(58)
    assert not victim(58, padding_mib=6)
    assert victim(0, padding_mib=63)


def test_tiny_victim_does_not_prevent_a_pass():
    tiny = victim(1)._replace(freed_bytes=MiB // 2, written_bytes=1)
    assert victim(40).chunk in plan_pass([tiny, victim(40)], SOURCE, SOURCE, {}).chunks


def test_pass_takes_the_emptiest_chunk_if_it_fits():
    def plan(free_mib, target=SOURCE):
        states = {disk: SpaceState(disk, 0, free_mib * MiB, 10 * MiB) for disk in range(1, 5)}
        return plan_pass([victim(50), victim(40)], SOURCE, target, states)

    assert plan(35).chunks == (victim(40).chunk,)
    assert plan(25) is None
    assert plan(96, Placement(1, 2, (1, 2, 4))) is None, "disk 4 would lose its workspace"


@pytest.mark.parametrize(
    ("usable", "disks"),
    [({1, 2, 3, 4, 5}, (1, 2, 3)), ({1, 2, 4, 5}, (1, 2, 4)), ({1, 2}, (1, 2, 0)), ({1}, None)],
)
def test_values_stay_on_their_disks_unless_others_give_more_copies(usable, disks):
    target = choose_target(SOURCE, POLICY, [(1, 4, 5), (1, 2, 4)], frozenset(usable), ())
    assert (target and target.disks) == disks


def test_only_owners_use_the_workspace_and_only_while_reclaiming():
    arbiter = WorkspaceArbiter()
    arbiter.on_offer(1, SpaceOffer(1, can_reclaim=True), 0)
    assert [arbiter.judge(20 * MiB, use, NO_HEADROOM, 1) for use in SpaceUse] == [
        Verdict.ALLOWED,
        Verdict.LATER,
        Verdict.LATER,
    ]
    assert not arbiter.is_full(NO_HEADROOM, 1)
    assert {arbiter.judge(20 * MiB, use, NO_HEADROOM, TIMERS.offer) for use in SpaceUse} == {Verdict.NO_SPACE}
    assert arbiter.is_full(NO_HEADROOM, TIMERS.offer)


def test_refused_repair_gets_the_reclaimed_space_before_writers():
    arbiter, later = WorkspaceArbiter(), NO_HEADROOM._replace(promised=CHUNK)
    arbiter.on_offer(1, SpaceOffer(1, can_reclaim=True), 0)
    assert arbiter.state_for(1, later, 0).allowance_bytes == CHUNK
    arbiter.judge(20 * MiB, SpaceUse.REPAIR, NO_HEADROOM, 0)
    assert arbiter.state_for(1, later, 1).allowance_bytes == 0
    assert arbiter.judge(CHUNK, SpaceUse.REPAIR, later, 1) is Verdict.ALLOWED


@pytest.mark.parametrize("reclaimed_mib_per_second", [2, 8, 40])
def test_writers_and_a_long_rebuild_both_advance(reclaimed_mib_per_second):
    arbiter, headroom, repaired, written_at = WorkspaceArbiter(), 0, 0, [0]
    for now in range(600):
        headroom += reclaimed_mib_per_second * MiB
        arbiter.on_offer(1, SpaceOffer(1, can_reclaim=True, is_writing=True), now)
        while (
            arbiter.judge(MiB, SpaceUse.REPAIR, NO_HEADROOM._replace(promised=headroom), now)
            is Verdict.ALLOWED
        ):
            headroom, repaired = headroom - MiB, repaired + 1
        if (
            allowance := arbiter.state_for(1, NO_HEADROOM._replace(promised=headroom), now).allowance_bytes
        ) > 0:
            headroom -= allowance
            written_at.append(now)
    assert repaired >= 600 * reclaimed_mib_per_second / 2
    assert max(later - earlier for earlier, later in pairwise([*written_at, 600])) <= 20


def test_lease_of_a_silent_node_expires():
    arbiter, first, second = WorkspaceArbiter(), SpaceOffer(1, lease=1, cost=0.9), SpaceOffer(1, lease=2)
    arbiter.on_offer(1, first, 0)
    for now, holder in ((2, first), (TIMERS.offer, second)):
        arbiter.on_offer(2, second, now)
        assert arbiter.find_pass(now) == holder


def test_write_is_refused_only_after_a_search_for_garbage():
    pressure, full, need = SpacePressure(), frozenset({1}), SpaceNeed((1,), 0, is_refused=True)
    pressure.set_short(full)
    pressure.on_response(full, [SpaceState(1, 0, 0, 0, is_full=True)], 0)
    assert not pressure.try_admit(need, 0, full)
    pressure.on_plans([plan_pass([victim(40)], SOURCE, SOURCE, {})], 0)
    assert not pressure.try_admit(need, 0, full)
    pressure.on_plans([], 0)
    assert pressure.try_admit(need, 0, full)


def test_unreachable_disk_delays_no_write():
    pressure = SpacePressure()
    pressure.set_short(frozenset({1}))
    assert not pressure.try_admit(SpaceNeed((1,), 1), 0, NONE)
    pressure.on_response((1,), (), 0)
    assert pressure.try_admit(SpaceNeed((1,), 1), 60, NONE)


@pytest.mark.parametrize(
    ("request_name", "changed", "overtaken"),
    [
        ("new", {b"a"}, ["first", "last"]),
        ("new", set(), []),
        ("new", None, ["first", "other key", "last"]),
        ("first", {b"a"}, []),
        ("last", {b"a"}, ["first"]),
    ],
)
def test_request_overtakes_only_earlier_writes_to_its_keys(request_name, changed, overtaken):
    waiting = {
        (1, "first"): {b"a", b"b"},
        (2, "other volume"): {b"a"},
        (1, "grant"): NONE,
        (1, "other key"): {b"c"},
        (1, "last"): {b"a"},
    }
    assert [name for _, name in find_overtaken(waiting.items(), (1, request_name), changed)] == overtaken


def test_takeovers_count_as_an_offer_while_they_advance():
    pressure = SpacePressure()

    def offers(now, is_pending=True):
        pressure.takeovers.observe(now, is_pending=is_pending)
        return pressure.offer_for(1, is_writing=False).can_reclaim

    assert [offers(now) for now in (0, 1, 59, 60)] == [False, True, True, False]
    pressure.takeovers.advanced_at = 70
    assert [offers(129), offers(130)] == [True, False]
    assert [offers(131, is_pending=False), offers(132), offers(133)] == [False, False, True]


def test_refused_write_waits_while_another_node_advances_with_rebalancing():
    arbiter, mover, writer, full = WorkspaceArbiter(), SpacePressure(), SpacePressure(), frozenset({1})

    def waits(now, moved_at):
        mover.on_movable(full, moved_at, now)
        for node, pressure in enumerate((mover, writer)):
            pressure.set_short(full)
            arbiter.on_offer(node, pressure.offer_for(1, is_writing=True), now)
            pressure.on_response(full, [arbiter.state_for(node, NO_HEADROOM, now)], now)
            pressure.on_plans([], now)
        assert mover.find_exhausted() == full
        assert writer.try_admit(SpaceNeed((1, 2), 1), now, full), "it can avoid the disk"
        return not writer.try_admit(SpaceNeed(full, 0, is_refused=True), now, full)

    assert [waits(0, 0), waits(80, 30), waits(90, 30)] == [True, True, False]


def test_overdue_writes_trickle_into_the_margin_of_the_workspace():
    arbiter, pressure, space, admitted_at = WorkspaceArbiter(), SpacePressure(), NO_HEADROOM, [0.0]
    pressure.set_short(frozenset({1}))
    need = SpaceNeed((1,), MiB)
    for now in (step / 10 for step in range(600)):
        arbiter.on_offer(1, SpaceOffer(1, can_reclaim=True, is_writing=True), now)
        pressure.on_response((1,), [arbiter.state_for(1, space, now)], now)
        assert not pressure.try_admit(need, admitted_at[-1], NONE)
        assert not pressure.try_admit_overdue(need._replace(is_background=True), 0, NONE, now)
        if pressure.try_admit_overdue(need, admitted_at[-1], NONE, now):
            space = space._replace(free=space.free - MiB)
            admitted_at.append(now)
    assert all(1 <= later - earlier < 2.2 for earlier, later in pairwise(admitted_at))
    assert space.free == CHUNK + 16 * MiB


class ClusterModel:
    """Four owners' nodes that overwrite and reclaim on overlapping groups of five disks."""

    def __init__(self, seed):
        self.rng, self.now = random.Random(seed), 0.0
        self.arbiters = {disk: WorkspaceArbiter() for disk in range(1, 6)}
        self.free = dict.fromkeys(self.arbiters, NO_HEADROOM.free)
        self.nodes = [SpacePressure() for _ in range(4)]
        self.groups = [Placement(1, 2, tuple(self.rng.sample(range(1, 6), 3))) for _ in self.nodes]
        self.messages, self.deleted, self.n_passes = {}, set(), 0
        for node in self.nodes:
            node.set_short(frozenset(self.arbiters))

    def exchange(self, number):
        """Send an offer, deliver it, or deliver its response."""
        node, disk = self.nodes[number], self.rng.randint(1, 5)
        arbiter, message = self.arbiters[disk], self.messages.pop((number, disk), None)
        if message is None:
            self.messages[number, disk] = node.offer_for(disk, is_writing=True)
        elif isinstance(message, SpaceState):
            node.on_response((disk,), (message,), self.now)
        else:
            arbiter.on_offer(number, message, self.now)
            running = arbiter.find_pass(self.now)
            progress = running.progress if running and running.victims not in self.deleted else 0
            space = MeasuredSpace(CAPACITY, self.free[disk], 0, int(progress * CHUNK))
            self.messages[number, disk] = arbiter.state_for(number, space, self.now)

    def use(self, number, n_bytes):
        for disk in self.groups[number].disks:
            self.free[disk] -= n_bytes
            assert self.free[disk] >= 0

    def write(self, number):
        if self.nodes[number].try_admit(SpaceNeed(self.groups[number].disks, MiB), self.now, NONE):
            self.use(number, MiB)

    def reclaim(self, number):
        node, group = self.nodes[number], self.groups[number]
        current = node.current
        if current is None or node.find_awaited_disk():
            chosen = victim(self.rng.randint(48, 58))._replace(chunk=ChunkId(number, 1, self.n_passes))
            node.on_plans([plan_pass([chosen], group, group, {})], self.now)
        elif current.progress < 1:
            current.is_running, current.progress = True, current.progress + 1 / 8
            self.use(number, current.plan.written_bytes // 8)
        else:
            self.use(number, -CHUNK)
            self.deleted.add(current.plan.chunks)
            node.current, self.n_passes = None, self.n_passes + 1


@pytest.mark.parametrize("seed", range(5))
def test_passes_neither_deadlock_nor_overdraw_a_disk(seed):
    model = ClusterModel(seed)
    while model.n_passes < 20:
        model.now += 0.0005
        assert model.now < 20
        model.rng.choice([model.write, model.reclaim, *[model.exchange] * 6])(model.rng.randrange(4))


@pytest.mark.parametrize(("beat", "patience"), [(4.0, 10.0), (1.0, 2.0)])
def test_timers_out_of_order_are_refused(beat, patience):
    with pytest.raises(AssertionError):
        derive_timers(beat, patience)
