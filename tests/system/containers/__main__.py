"""Test the container image with runc: `python -m tests.system.containers ARCHIVE`.

`make containers` runs this as root. Private namespaces tie all mounts, networks and processes to this
process. Files and control groups are removed on exit, except after SIGKILL.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

from tests.support.bare_debian import NAMESPACES, check_root_on_debian, install, stop

SECONDS_MAX = 900
PROGRAMS = {"runc": "runc", "umoci": "umoci", "skopeo": "skopeo", "iproute2": "ip", "openssl": "openssl"}


def main(archive: str) -> int:
    check_root_on_debian()
    if not all(map(shutil.which, PROGRAMS.values())):
        install(**PROGRAMS)
    for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGINT):
        signal.signal(number, stop)
    with tempfile.TemporaryDirectory(prefix="blockstore-containers-") as work:
        command = [
            *NAMESPACES,
            "--net",
            sys.executable,
            "-m",
            "tests.system.containers",
            "inside",
            archive,
            work,
        ]
        with subprocess.Popen(command, start_new_session=True) as inside:
            try:
                return inside.wait(SECONDS_MAX)
            except subprocess.TimeoutExpired:
                print(f"The checks did not end within {SECONDS_MAX} s.\n0 passed, 1 failed")
                return 1
            finally:
                inside.kill()
                remove_control_groups(Path(work).name)


def remove_control_groups(prefix: str) -> None:
    """Remove the control groups that a killed runc leaves behind, once their processes have exited."""
    deadline = time.monotonic() + 30
    while (left := find_control_groups(prefix)) and time.monotonic() < deadline:
        for path in left:
            with suppress(OSError):
                os.rmdir(path)
        time.sleep(0.1)


def find_control_groups(prefix: str) -> list[str]:
    return [path for path, _, _ in os.walk("/sys/fs/cgroup") if Path(path).name.startswith(f"{prefix}-")]


def check_inside(archive: str, work: str) -> int:
    from tests.system.containers.checks import check_all  # needs what `main` installs
    from tests.system.containers.engine import ContainerEngine

    os.umask(0o022)
    return 0 if check_all(ContainerEngine(Path(archive).resolve(), Path(work))) else 1


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["inside", archive, work]:
            sys.exit(check_inside(archive, work))
        case [archive]:
            sys.exit(main(archive))
    sys.exit(__doc__)
