"""The daemon's glibc tunables. glibc reads them at process start, so they cannot be set by a function call.

With 4 KiB pages, most lookups in a gigabyte of memory miss the TLB. With huge pages, the owner of a bucket of
ten million objects serves 45% more concurrent gets. Linux usually provides them only on request. glibc 2.35
and later requests them if a tunable is set.

On AMD's Zen 3, `memmove` with `rep movsb` is much slower for some alignments of its buffers, and those of
OpenSSL cannot be chosen. A threshold that no copy reaches selects the vector loop (decision 0085).
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Mapping

_VARIABLE = "GLIBC_TUNABLES"
CPU_INFO = "/proc/cpuinfo"


def _has_slow_string_copies() -> bool:
    """Return True if the CPU belongs to the family of Zen 3."""
    try:
        with open(CPU_INFO, "rb", buffering=0) as file:
            start = file.read(256)
    except OSError:
        return False
    return re.search(rb"AuthenticAMD\ncpu family\s*: 25\n", start) is not None


def with_tunables(environment: Mapping[str, str]) -> dict[str, str]:
    """Return `environment` with each of the daemon's tunables that it does not configure already."""
    wanted = {"glibc.malloc.hugetlb": 1}
    if _has_slow_string_copies():
        wanted["glibc.cpu.x86_rep_movsb_threshold"] = 1 << 30
    configured = environment.get(_VARIABLE, "")
    added = [f"{name}={value}" for name, value in wanted.items() if name not in configured]
    return {**environment, _VARIABLE: ":".join(filter(None, (configured, *added)))}


def reexec_with_tunables() -> None:
    """Re-execute this process with the daemon's tunables, unless its environment already configures them.

    The arguments and the PID stay the same. Call this before doing any other work.
    """
    environment = with_tunables(os.environ)
    if environment != os.environ:
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], environment)
