"""An interrupted test run leaves no process behind and prints no traceback."""

from __future__ import annotations

import os
import select
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support.system_calls import pidfd_open, pidfd_send_signal
from tests.support.waiting import wait_until

REPOSITORY = Path(__file__).parents[3]

HANGING_TEST = """
import os, signal, subprocess
from pathlib import Path
from blockstore.daemon.local_cluster import LocalCluster

def test_hang(tmp_path):
    cluster = LocalCluster.create(tmp_path / "lab", 1, security="plain")
    cluster.nodes[0].freeze()  # it cannot notice that its standard input ends
    detached = subprocess.Popen(["sleep", "600"], start_new_session=True)
    Path("pids.part").write_text(f"{os.getpid()} {cluster.nodes[0].pid} {detached.pid}")
    os.rename("pids.part", "pids")
    signal.pause()
"""


@pytest.mark.parametrize("signal_number", [signal.SIGINT, signal.SIGKILL], ids=["ctrl-c", "kill"])
def test_interrupted_run_leaves_no_process(tmp_path: Path, signal_number: int) -> None:
    (tmp_path / "test_hang.py").write_text(HANGING_TEST)
    pids = tmp_path / "pids"
    command = [sys.executable, "-m", "pytest", "-p", "tests.conftest", "-n", "1", "--basetemp", "temp"]
    with subprocess.Popen(
        command, cwd=tmp_path, env={**os.environ, "PYTHONPATH": str(REPOSITORY)}, start_new_session=True,
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
    ) as run:  # fmt: skip
        pidfds = []
        try:
            wait_until(lambda: pids.exists() or run.poll() is not None)
            assert pids.exists(), run.communicate()[0]
            pidfds = [pidfd_open(int(pid)) for pid in pids.read_text().split()]
            os.killpg(run.pid, signal_number)
            output = run.communicate(timeout=60)[0]  # the watchdog holds the pipe until it has finished
            assert select.select(pidfds, [], [], 0)[0] == pidfds
        finally:
            run.kill()
            for pidfd in pidfds:
                with suppress(ProcessLookupError):
                    pidfd_send_signal(pidfd, signal.SIGKILL)
                os.close(pidfd)
    assert "Traceback" not in output
    assert run.returncode == (
        pytest.ExitCode.INTERRUPTED if signal_number == signal.SIGINT else -signal_number
    )
