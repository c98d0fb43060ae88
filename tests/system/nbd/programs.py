"""Find third-party NBD tools and run them with a timeout."""

from __future__ import annotations

import json
import os
import select
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from tests.support.waiting import wait_until

LIMIT_SECONDS = 240
"""Timeout for each wait. The machine may be very busy."""
SCRIPTS = Path(__file__).parent / "scripts"
PACKAGES = {
    "nbdinfo": "libnbd-bin",
    "nbdcopy": "libnbd-bin",
    "nbdfuse": "libnbd-bin",
    "nbdkit": "nbdkit",
    "qemu-img": "qemu-utils",
    "qemu-io": "qemu-utils",
    "qemu-nbd": "qemu-utils",
    "qemu-storage-daemon": "qemu-system-common",
    "qemu-system-x86_64": "qemu-system-x86",
    "fio": "fio",
    "virsh": "libvirt-clients",
    "mkfs.ext4": "e2fsprogs",
    "e2fsck": "e2fsprogs",
}


def need(*programs: str) -> None:
    for program in programs:
        if not shutil.which(program):
            pytest.skip(f"{program} is missing: apt-get install {PACKAGES[program]}")
    if "fio" in programs and "nbd" not in run("fio", "--enghelp").split():
        pytest.skip("this fio was built without its engine nbd")


def script(name: str) -> list[str]:
    """Return the command for a file in `scripts/`, using a Python that has libnbd."""
    python = _find_python_with_libnbd()
    if python is None:
        pytest.skip("libnbd for Python is missing: apt-get install python3-libnbd")
    return [python, "-I", "-B", str(SCRIPTS / name)]


@cache
def _find_python_with_libnbd() -> str | None:
    for python in filter(None, (shutil.which("python3", path=os.defpath), sys.executable)):
        if not attempt(python, "-I", "-c", "import nbd").returncode:
            return python
    return None


def attempt(*words: object, **options: Any) -> subprocess.CompletedProcess[str]:
    with running(*words, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, **options) as process:
        out, err = process.communicate(timeout=LIMIT_SECONDS)
    return subprocess.CompletedProcess(process.args, process.returncode, out, err)


def run(*words: object, **options: Any) -> str:
    """Run a command that must succeed, and return its output."""
    done = attempt(*words, **options)
    assert not done.returncode, f"{done.args} ended with {done.returncode}:\n{done.stdout}{done.stderr}"
    return done.stdout


@contextmanager
def running(*words: object, **options: Any) -> Iterator[subprocess.Popen]:
    """Start a process and kill it at the end of the block."""
    process = subprocess.Popen([str(word) for word in words], **{"stdin": subprocess.DEVNULL, **options})
    try:
        yield process
    finally:
        process.kill()
        for pipe in filter(None, (process.stdin, process.stdout, process.stderr)):
            pipe.close()
        process.wait(LIMIT_SECONDS)


def next_line(process: subprocess.Popen) -> bytes:
    """Read one line with a timeout. The process must use `bufsize=0` and print complete lines."""
    assert select.select([process.stdout], [], [], LIMIT_SECONDS)[0], f"{process.args} says nothing"
    line = process.stdout.readline()
    assert line, f"{process.args} has ended"
    return line


def wait_for(holds: Callable[[], object], process: subprocess.Popen) -> None:
    """Wait until `holds` returns true. Fail if the process exits first."""

    def check() -> bool:
        has_ended = process.poll() is not None
        if holds():
            return True
        assert not has_ended, f"{process.args} ended with {process.returncode}"
        return False

    wait_until(check, str(process.args), poll_seconds=0.02)


def fio_words(uri: str, *options: str) -> list[str]:
    """Return an fio command that uses one process, leaves no files and reports in JSON."""
    common = ["--thread", "--verify_state_save=0", "--output-format=json", "--ioengine=nbd"]
    return ["fio", "--name=job", *common, f"--uri={uri}", *options]


def fio_report(printed: str) -> dict[str, Any]:
    """Return the results of fio's only job, and check that it had no error."""
    [job] = json.JSONDecoder().raw_decode(printed, printed.index("{"))[0]["jobs"]
    assert not job["error"], printed
    return job
