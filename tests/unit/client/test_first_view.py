"""How long a new client waits for its cluster."""

from contextlib import nullcontext
from functools import partial
from unittest.mock import Mock

import pytest
import trio

from blockstore.api.opening import STATUS_CONNECT_SECONDS, wait_for_cluster
from blockstore.client.cluster import ClusterSession
from blockstore.errors import ConnectionLost, DeadlineExceeded, Unavailable


@pytest.mark.parametrize(
    ("cause", "timeout", "ready_seconds", "waited_seconds"),
    [
        (Unavailable, None, 12, 12),
        (Unavailable, None, 100, 30),
        (Unavailable, 5.0, 12, 5),
        (Unavailable, STATUS_CONNECT_SECONDS, 12, 5),
        (DeadlineExceeded, STATUS_CONNECT_SECONDS, 12, 12),
        (ConnectionLost, None, 12, 5),
    ],
)
async def test_waiting(autojump_clock, cause, timeout, ready_seconds, waited_seconds):
    async def fetch_view(*_):
        if trio.current_time() < ready_seconds:
            raise Unavailable("no view") from cause("a test")

    cluster = Mock(caller=Mock(now=trio.current_time, sleep=trio.sleep), fetch_view=fetch_view)
    cluster.new_backoff().next.return_value = 0.1
    cluster.retry = partial(ClusterSession.retry, cluster)
    with nullcontext() if ready_seconds == waited_seconds else pytest.raises(Unavailable):
        await wait_for_cluster(cluster, Mock(), timeout, lambda: cause is not ConnectionLost)
    assert trio.current_time() == pytest.approx(waited_seconds, abs=1)
