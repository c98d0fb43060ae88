"""Waiting for background work to finish, so that it does not distort the next measurement."""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from pathlib import Path

import trio

from blockstore.daemon.local_cluster import LocalCluster

IDLE_POLL_SECONDS = 0.25
IDLE_SHARE = 0.6
"""The daemons are idle below this total fraction of one core. The heartbeats of six nodes use about 0.25."""
IDLE_WAIT_SECONDS_MAX = 10.0


async def wait_until_idle(cluster: LocalCluster) -> None:
    """Wait up to `IDLE_WAIT_SECONDS_MAX` for the daemons to finish packing and reclaiming space."""
    await wait_until_processes_idle([node.pid for node in cluster.nodes])


async def wait_until_processes_idle(pids: Sequence[int]) -> None:
    """Wait up to `IDLE_WAIT_SECONDS_MAX` for the processes to use less than `IDLE_SHARE` of a core."""
    deadline = time.monotonic() + IDLE_WAIT_SECONDS_MAX
    used = sum(map(read_cpu_seconds, pids))
    while time.monotonic() < deadline:
        await trio.sleep(IDLE_POLL_SECONDS)
        before, used = used, sum(map(read_cpu_seconds, pids))
        if used - before < IDLE_SHARE * IDLE_POLL_SECONDS:
            return


def read_cpu_seconds(pid: int) -> float:
    """Return the CPU time that the process has used."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")  # utime and stime; see proc(5).


def read_rss_bytes(pid: int) -> int:
    """Return the resident set size of the process."""
    fields = Path(f"/proc/{pid}/statm").read_text().split()
    return int(fields[1]) * os.sysconf("SC_PAGESIZE")
