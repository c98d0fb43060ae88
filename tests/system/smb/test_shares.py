"""The printed configuration works, and keeps clients from losing data."""

from __future__ import annotations

import os
import signal
import subprocess
from pathlib import Path
from subprocess import PIPE, STDOUT

import pytest

from blockstore.gateway.fuse.mounting import unmount
from tests.support.waiting import wait_until
from tests.system.smb.conftest import SharedTree
from tests.system.smb.samba import USER, Samba

PUT = f"put {__file__} file"
CONTENT = Path(__file__).read_bytes()


@pytest.mark.parametrize("name", ["a b", "größe 日本", "it's #1; $(x) `y` [z] = &*"])
def test_unusual_paths(samba: Samba, shared: SharedTree, folder: Path, name: str) -> None:
    shared.mount(folder / name)
    shared.share(folder / name, "--name", share := f"{shared.name} é")
    samba.run(share, PUT)
    assert shared.tree.read("/file") == CONTENT
    shared.tree.snapshot("one")
    assert "@GMT-" in samba.run(share, "allinfo file")


def test_a_mounted_snapshot_is_read_only(samba: Samba, shared: SharedTree, folder: Path) -> None:
    shared.tree.write("/old", b"old")
    shared.tree.snapshot("monday")
    shared.mount(folder / "monday", "--at", "monday")
    shared.share(folder / "monday")
    assert samba.read(f"{shared.name}-monday", "old") == "old"
    assert "NT_STATUS_ACCESS_DENIED" in samba.run(f"{shared.name}-monday", PUT)


@pytest.mark.parametrize("suite", ["smb2.oplock.exclusive2", "smb2.lease.upgrade"])
def test_clients_may_not_cache(samba: Samba, shared: SharedTree, suite: str) -> None:
    """These tests pass only if the server grants an oplock or a lease."""
    shared.share(shared.directory, "--name", caching := f"{shared.name}-caching")
    samba.add_share("  oplocks = yes\n  level2 oplocks = yes\n")
    for share, is_granted in ((shared.name, False), (caching, True)):
        command = samba.command("smbtorture", share, suite)
        result = subprocess.run(command, capture_output=True, check=False, cwd=shared.directory.parent)
        assert (result.returncode == 0) == is_granted, result.stdout


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL], ids=["unmounted", "dead"])
def test_clients_are_refused_without_the_mount(samba: Samba, shared: SharedTree, number: int) -> None:
    shared.mounts[0].end(number)
    assert "tree connect failed" in samba.run(shared.name, PUT, user="root")
    if number == signal.SIGKILL:
        unmount(shared.directory)
    assert not list(shared.directory.iterdir())
    shared.mount(shared.directory, "--read-only")
    assert "NT_STATUS_" not in samba.run(shared.name, "ls")


def test_a_local_file_system_on_the_mount_point_is_not_shared(samba: Samba, shared: SharedTree) -> None:
    shared.mounts[0].end()
    subprocess.run(["mount", "-t", "tmpfs", "local", shared.directory], check=True)
    try:
        assert "tree connect failed" in samba.run(shared.name, PUT)
    finally:
        unmount(shared.directory)


@pytest.mark.parametrize(
    ("user", "is_immutable", "local_files"),
    [(USER, False, []), ("root", True, []), ("root", False, ["file"])],
)
def test_only_the_mount_point_stops_a_session_after_a_lazy_unmount(
    samba: Samba, shared: SharedTree, user: str, is_immutable: bool, local_files: list[str]
) -> None:
    """Samba checks the mount only when a client connects, so the guide has the mount point made immutable.

    smbd enters the share's path again after it has served another share, such as IPC$.
    """
    shared.mounts[0].end()
    if is_immutable:
        subprocess.run(["chattr", "+i", shared.directory], check=True)
    try:
        shared.mount(shared.directory)
        command = ["stdbuf", "-oL", *samba.command("smbclient", shared.name, user=user)]
        with subprocess.Popen(command, stdin=PIPE, stdout=PIPE, text=True, bufsize=1) as client:
            client.stdin.write("tid\n")
            tree_id = next(line for line in client.stdout if "current tid" in line).split()[-1]
            unmount(shared.directory, lazily=True)
            output, _ = client.communicate(f"tcon IPC$\nls\ntid {tree_id}\n{PUT}\n", timeout=60)
        assert os.listdir(shared.directory) == local_files
        assert ("NT_STATUS_ACCESS_DENIED opening" in output) == (not local_files), output
    finally:
        if is_immutable:
            shared.close()
            subprocess.run(["chattr", "-i", shared.directory], check=True)


@pytest.mark.parametrize("rest", [b"", b"more"], ids=["close", "write"])
def test_a_killed_mount_gives_the_writer_an_error(samba: Samba, shared: SharedTree, rest: bytes) -> None:
    # With a small `iosize`, smbclient sends data before its input ends.
    command = samba.command("smbclient", shared.name, "-c", "iosize 4096; put - file")
    with subprocess.Popen(command, stdin=PIPE, stdout=PIPE, stderr=STDOUT) as client:
        client.stdin.write(bytes(8 << 20))
        client.stdin.flush()
        file = shared.directory / "file"
        wait_until(lambda: file.exists() and file.stat().st_size)
        shared.mounts[0].end(signal.SIGKILL)
        output, _ = client.communicate(rest, timeout=60)
    assert b"NT_STATUS_" in output
    assert client.returncode


def test_a_restarted_server_loses_no_data_silently(samba: Samba, shared: SharedTree, folder: Path) -> None:
    shared.mounts[0].end()
    state = folder / f"{shared.name}-state"
    shared.mount(shared.directory, "--export", str(state))
    data, file = os.urandom(8 << 20), shared.directory / "file"
    command = samba.command("smbclient", shared.name, "-c", "iosize 4096; put - file")
    with subprocess.Popen(command, stdin=PIPE, stdout=PIPE, stderr=STDOUT) as client:
        client.stdin.write(data)
        client.stdin.flush()
        wait_until(lambda: file.exists() and file.stat().st_size)
        os.kill(int((state / "server.pid").read_text()), signal.SIGKILL)
        output, _ = client.communicate(b"more", timeout=120)
    assert b"NT_STATUS_" in output or shared.tree.read("/file") == data + b"more"
    samba.run(shared.name, f"put {__file__} next")
    assert shared.tree.read("/next") == CONTENT
    shared.mounts[-1].end()
