"""The standard Prometheus process metrics: memory, CPU time and file descriptors."""

from __future__ import annotations

import os
import resource
import time
from collections.abc import Iterator

from blockstore.metrics import Metric, counter, gauge

_STARTED = time.time()


def read_resident_bytes() -> int:
    """Return this process's resident memory."""
    with open("/proc/self/statm", "rb") as file:
        return int(file.read().split()[1]) * resource.getpagesize()


def process_metrics() -> Iterator[Metric]:
    """Yield this process's memory, CPU time, descriptor and start time metrics."""
    yield gauge("process_resident_memory_bytes", "Resident memory size in bytes.", read_resident_bytes())
    yield counter(
        "process_cpu_seconds_total", "Total user and system CPU time in seconds.", time.process_time()
    )
    # Exclude the descriptor of this listing.
    yield gauge("process_open_fds", "Number of open file descriptors.", len(os.listdir("/proc/self/fd")) - 1)
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    yield gauge("process_max_fds", "Maximum number of open file descriptors.", soft)
    yield gauge(
        "process_start_time_seconds", "Start time of the process, in seconds since the Unix epoch.", _STARTED
    )
