"""Running a scheduled job in its own process, so that it can neither block nor crash the node."""

from __future__ import annotations

import sys

import trio


async def run_job(module: str, job: bytes, *, capture_stdout: bool = False) -> tuple[int, str, bytes]:
    """Run `python -m module` with `job` as its standard input. Cancellation terminates the process.

    Returns:
        The exit code, the last line of standard error or "", and the standard output if it was captured.

    Raises:
        OSError: The process could not be started.
    """
    command = [sys.executable, "-m", module]
    result = await trio.run_process(
        command, stdin=job, capture_stdout=capture_stdout, capture_stderr=True, check=False
    )
    lines = result.stderr.decode(errors="replace").strip().splitlines()
    return result.returncode, lines[-1] if lines else "", result.stdout or b""
