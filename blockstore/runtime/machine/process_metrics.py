"""The standard Prometheus process metrics: memory, CPU time and file descriptors."""

from __future__ import annotations

import resource
import time
from collections.abc import Iterator

from blockstore.metrics import Metric, counter, gauge
from blockstore.portability import count_descriptors, read_resident_bytes

_STARTED = time.time()


def process_metrics() -> Iterator[Metric]:
    """Yield this process's memory, CPU time, descriptor and start time metrics."""
    yield gauge("process_resident_memory_bytes", "Resident memory size in bytes.", read_resident_bytes())
    yield counter(
        "process_cpu_seconds_total", "Total user and system CPU time in seconds.", time.process_time()
    )
    yield gauge("process_open_fds", "Number of open file descriptors.", count_descriptors())
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    yield gauge("process_max_fds", "Maximum number of open file descriptors.", soft)
    yield gauge(
        "process_start_time_seconds", "Start time of the process, in seconds since the Unix epoch.", _STARTED
    )
