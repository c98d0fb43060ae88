"""Mounting as an unprivileged user."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

import blockstore
from blockstore.gateway.fuse.mounting import is_tree_mounted
from tests.support.mounts.exported import COMMAND, signal_and_wait
from tests.support.waiting import LIMIT_SECONDS, wait_until

USER = 1_000


@pytest.fixture
def own(namespace: None) -> Iterator[Path]:
    """A directory owned by `USER`."""
    directory = Path(tempfile.mkdtemp(dir="/tmp"))
    os.chown(directory, USER, USER)
    yield directory
    shutil.rmtree(directory)


def test_unprivileged_user_can_write_to_own_mount(own: Path) -> None:
    environment = {**os.environ, "PATH": f"{Path(__file__).parent}:{os.environ['PATH']}", "HOME": str(own)}
    # The real and saved UIDs let the stub fusermount3 become root.
    as_user = partial(os.setresuid, 0, USER, 0)
    command = [sys.executable, "-m", "blockstore_cli.main", "--store", own / "store"]
    subprocess.run([*command, "fs", "create", "home"], env=environment, preexec_fn=as_user, check=True)
    (own / "m").mkdir()
    with subprocess.Popen(
        [*command, "mount", "home", own / "m"], env=environment, preexec_fn=as_user, stdout=subprocess.PIPE
    ) as mount:
        assert bytes(own / "m") in mount.stdout.readline()
        script = "mkdir d && echo 1 > d/f && chmod 600 d/f && cat d/f && stat -c %u d/f"
        result = subprocess.run(
            ["sh", "-c", script], user=USER, group=USER, capture_output=True, text=True, check=False,
            # `cwd=` would enter the directory as root, who has no access.
            preexec_fn=partial(os.chdir, own / "m"),
        )  # fmt: skip
        mount.terminate()
    assert (result.stdout, result.stderr) == (f"1\n{USER}\n", "")
    wait_until(lambda: not os.listdir(own / "m"))


def test_unprivileged_keeper_survives_a_handover_and_a_crash(own: Path) -> None:
    environment = {**os.environ, "PATH": f"{Path(__file__).parent}:{os.environ['PATH']}", "HOME": str(own)}
    as_user = partial(os.setresuid, 0, USER, 0)
    command = [*COMMAND, "--store", own / "store"]
    subprocess.run([*command, "fs", "create", "home"], env=environment, preexec_fn=as_user, check=True)
    (own / "m").mkdir()
    program = """
        exec 3> "$0/kept"; echo one >&3; echo ready; read line
        echo two >&3; sync "$0/kept"; echo ready; read line
        echo three >&3
    """
    with subprocess.Popen(
        [*command, "mount", "home", own / "m", "--export", own / "state"],
        env=environment, preexec_fn=as_user, stdout=subprocess.PIPE,
    ) as keeper:  # fmt: skip
        try:
            assert bytes(own / "m") in keeper.stdout.readline()
            with subprocess.Popen(
                ["sh", "-ec", program, own / "m"], user=USER, group=USER, bufsize=0,
                stdin=subprocess.PIPE, stdout=subprocess.PIPE,
            ) as writer:  # fmt: skip
                for number in (signal.SIGTERM, signal.SIGKILL):
                    assert writer.stdout.readline()
                    assert (own / "state/server.pid").stat().st_uid == USER
                    signal_and_wait(int((own / "state/server.pid").read_text()), number)
                    writer.stdin.write(b"\n")
            keeper.terminate()
            assert (writer.returncode, keeper.wait(LIMIT_SECONDS)) == (0, 0)
        finally:
            keeper.kill()
    assert not is_tree_mounted(own / "m")
    with blockstore.open(own / "store") as store:
        assert store.file_tree("home").read("kept") == b"one\ntwo\nthree\n"
