"""The programs that an endurance run starts besides the daemons."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path

START_SECONDS_MAX = 120.0
BLOCKSTORE = (sys.executable, "-m", "blockstore_cli.main")


def run_program(*command: object) -> str:
    """Return the command's output, or raise `OSError` with it if the command fails."""
    arguments = [str(part) for part in command]
    result = subprocess.run(arguments, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    if result.returncode:
        output = (result.stdout + result.stderr).strip()[-2000:]
        raise OSError(f"{' '.join(arguments)} exited with {result.returncode}: {output}")
    return result.stdout


def start_server(
    stack: ExitStack, command: Sequence[object], log: Path, is_ready: Callable[[], bool]
) -> subprocess.Popen[bytes]:
    """Start a server and wait for it. It is killed when `stack` closes or the calling thread ends."""
    with log.open("ab") as output:
        process = subprocess.Popen(
            ["setpriv", "--pdeathsig", "KILL", *map(str, command)],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
        )
    stack.callback(process.kill)
    deadline = time.monotonic() + START_SECONDS_MAX
    while not is_ready():
        if process.poll() is not None or time.monotonic() > deadline:
            raise OSError(f"{log.stem} did not start: {log.read_text()[-2000:]}")
        time.sleep(0.1)
    return process
