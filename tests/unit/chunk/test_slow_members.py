"""The rules that tell one slow node from a slow link, for appends and for large reads."""

import pytest

from blockstore.chunk.lateness import MemberLateness
from blockstore.chunk.stragglers import StragglerRule, Transfer
from blockstore.ids import MiB
from blockstore.runtime.deadlines import Attempt
from blockstore.runtime.interfaces import Address
from tests.unit.chunk.test_writer import writer

LOCAL_DISK = 10


@pytest.mark.parametrize(
    ("latencies", "is_moving", "now", "stalled"),
    [
        pytest.param({11: None, 12: None, 13: None}, True, 60, [], id="all are slow"),
        pytest.param({11: None, 12: None}, False, 2.9, [], id="the link queues"),
        pytest.param({11: None, 12: None}, False, 3.1, [11, 12], id="all are silent"),
        pytest.param({11: 0.1, 12: 0.1, 13: None}, True, 1.1, [13], id="one lags"),
        pytest.param({11: 3, 12: 3, 13: None}, True, 40, [], id="the link is shared unevenly"),
        pytest.param({11: 1, 12: 1, 13: None}, False, 4.1, [13], id="one is silent on a slow link"),
        pytest.param({11: 0.1, 12: None, 13: None}, True, 9, [], id="a minority is fast"),
        pytest.param({LOCAL_DISK: 0.01, 12: None}, True, 9, [], id="only the local one is fast"),
        pytest.param({LOCAL_DISK: 0.01, 12: None}, False, 1.1, [12], id="the remote one is silent"),
    ],
)
def test_members_that_end_a_chunk(latencies, is_moving, now, stalled):
    core, lateness = writer(*latencies), MemberLateness(lambda disk: 0 if disk == LOCAL_DISK else 2)
    core.reserve(10, 0.0)
    attempts = [core.new_attempt(shard_index) for shard_index, _ in core.members]
    for shard_index, disk in core.members:
        if latencies[disk] is not None:
            core.on_ack(shard_index, 10)
            lateness.on_ack(disk, 0.0, latencies[disk])
        elif is_moving:
            attempts[shard_index].on_moved(now)
    assert [disk for _, disk in lateness.find_stalled(core, now)] == stalled


def transfer(host, moved_at=0.0, distance=2, queue_bytes=MiB):
    attempt = Attempt(0.0)
    attempt.on_moved(moved_at)
    return Transfer(Address(host, 1), distance, queue_bytes, attempt)


def test_silent_node_is_hedged_only_once_the_link_is_idle():
    rule, silent = StragglerRule(), transfer("a")
    assert not rule.is_straggler(silent, [silent, transfer("b", moved_at=5)], 5)
    assert rule.is_straggler(silent, [silent, transfer("b", moved_at=4)], 5)


@pytest.mark.parametrize(
    ("distance", "queue_bytes", "is_hedged"), [(2, MiB, True), (1, MiB, False), (2, MiB // 8, False)]
)
def test_delivering_node_is_compared_by_distance_and_bytes(distance, queue_bytes, is_hedged):
    rule, slow = StragglerRule(), transfer("a", moved_at=1)
    rule.on_completed(transfer("b", distance=distance, queue_bytes=queue_bytes), 0.1)
    assert rule.is_straggler(slow, [slow], 1) == is_hedged
