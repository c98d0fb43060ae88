"""Running a scheduled job in its own process, so that it can neither block nor crash the node."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

import trio

STDERR_BYTES_MAX = 4_096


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
    return result.returncode, _find_last_line(result.stderr), result.stdout or b""


async def run_steered_job(module: str, steer: Callable[[trio.abc.SendStream], Awaitable[None]]) -> str:
    """Run `python -m module` while `steer` writes its standard input, and return why it failed or ""."""
    command, stderr = [sys.executable, "-m", module], b""
    start = partial(trio.run_process, command, stdin=subprocess.PIPE, stderr=subprocess.PIPE, check=False)

    async def write_input(stdin: trio.abc.SendStream) -> None:
        async with stdin:
            with suppress(trio.BrokenResourceError):
                await steer(stdin)

    async with trio.open_nursery() as nursery:
        try:
            process = await nursery.start(start)
        except OSError as error:
            return f"The process could not be started: {error}"
        nursery.start_soon(write_input, process.stdin)
        async with process.stderr:
            async for output in process.stderr:
                stderr = (stderr + output)[-STDERR_BYTES_MAX:]
        code = await process.wait()
        nursery.cancel_scope.cancel()
    return (_find_last_line(stderr) or f"The process exited with code {code}.") if code else ""


def _find_last_line(stderr: bytes) -> str:
    lines = stderr.decode(errors="replace").strip().splitlines()
    return lines[-1] if lines else ""
