"""One thread may observe a local daemon while another stops it."""

from unittest.mock import Mock

from blockstore.daemon.local_cluster import LocalNode


def test_pid_of_a_daemon_that_is_stopped_during_the_call(tmp_path):
    node = LocalNode(1, tmp_path, "")
    node.process = Mock(pid=7, poll=lambda: setattr(node, "process", None))
    assert [node.pid, node.pid] == [7, 0]
