"""Starts `rank.py` with MPICH and exchanges messages with it."""

from __future__ import annotations

import json
import os
import select
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from tests.support.paths import ROOT
from tests.support.waiting import LIMIT_SECONDS

PROGRAMS = ROOT / ".venv-mpi" / "bin"

SANDBOX = (
    *("unshare", "--net", "--pid", "--mount-proc", "--kill-child"),
    *("sh", "-c", 'ip link set lo up && exec "$@"', "sh"),
)
"""mpiexec listens on all interfaces, so it gets a loopback-only network. All ranks die with `unshare`."""

SETTINGS = {
    "MPIR_CVAR_CH4_NETMOD": "ofi",
    "FI_PROVIDER": "tcp",
    # Without these, a rank uses a whole core while it waits for another rank.
    "MPIR_CVAR_CH4_PROGRESS_THROTTLE": "1",
    "MPIR_CVAR_CH4_PROGRESS_THROTTLE_NO_PROGRESS_COUNT": "16",
    "OPENBLAS_NUM_THREADS": "1",
}


class MpiJob:
    """A running job. Its ranks print their errors to the test's standard error."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self._process = process

    def request(self, **fields: object) -> list[str]:
        """Send a request and return the response of each rank."""
        self._process.stdin.write(json.dumps(fields).encode() + b"\n")
        assert select.select([self._process.stdout], [], [], LIMIT_SECONDS)[0], f"The job hangs in {fields}"
        line = self._process.stdout.readline()
        assert line.startswith(b'["'), f"The job failed in {fields}: {line!r}"
        return json.loads(line)


@contextmanager
def run_job(mounts: Sequence[Path]) -> Iterator[MpiJob]:
    """Run one rank on each mount."""
    mpiexec = [PROGRAMS / "mpiexec", "-launcher", "fork", "-localhost", "127.0.0.1", "-hosts", "127.0.0.1"]
    rank = [PROGRAMS / "python", "-I", Path(__file__).with_name("rank.py"), *mounts]
    with subprocess.Popen(
        [*SANDBOX, *mpiexec, "-n", str(len(mounts)), *rank],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        bufsize=0,
        env=os.environ | SETTINGS,
    ) as process:
        try:
            yield MpiJob(process)
            output, _ = process.communicate(b"null\n", LIMIT_SECONDS)
            assert process.returncode == 0, output
        finally:
            process.kill()
