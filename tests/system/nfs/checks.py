"""The checks that run in the guest: `python -m tests.system.nfs.checks STORE STAGE...`."""

from __future__ import annotations

import multiprocessing
import os
import subprocess
import sys
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.connection import Connection
from pathlib import Path

from tests.support.bare_debian import run
from tests.system.machines.report import FAILED, passed
from tests.system.nfs import clients, other_writer
from tests.system.nfs.server import MOUNT_POINT, OTHER_MOUNT_POINT, NfsServer, mount_as_other_writer

VERSIONS = {"3": "vers=3,nolock", "4.2": "vers=4.2"}
DISRUPTIONS: dict[str, Callable[[NfsServer], None]] = {
    "dropped-cache": NfsServer.drop_caches,
    "killed-server": NfsServer.kill_server_process,
    "replaced-mount": NfsServer.replace_mount,
    "killed-mount": NfsServer.kill_mount,  # last, because unmounting reports the losses of the two above
}
OTHER_WRITER = "other-writer"
STAGES = (OTHER_WRITER, *DISRUPTIONS, "unmounted")
FINISHED = "== all checks have run"
CLIENT_SECONDS = 300.0
REFUSAL_SECONDS = 15.0
"""How long a client tries to write to an unmounted tree. The server may refuse it by never replying."""


class ClientProcess:
    """A program in a child process. The main process must never block on the NFS mounts."""

    def __init__(self, stage: str, version: str, name: str, program: clients.Program) -> None:
        self._description, self._began = f"{stage}, version {version}: {name}", time.monotonic()
        self._pipe, pipe = multiprocessing.Pipe()
        path = Path(stage, version, name)
        mount_point = OTHER_MOUNT_POINT if stage == OTHER_WRITER else MOUNT_POINT
        arguments = (program, Path("/mnt", version, path), mount_point / path, pipe)
        self._process = multiprocessing.get_context("fork").Process(target=_run_program, args=arguments)
        self._process.start()
        pipe.close()
        self._failure = ""

    def wait_until_ready(self) -> None:
        self._receive("ready")

    def resume(self) -> None:
        if not self._failure:
            self._pipe.send(None)

    def report(self) -> None:
        remark = "" if self._failure else self._receive("done")
        self._process.kill()
        if self._failure:
            print(f"{FAILED}{self._description}\n{self._failure}")
        else:
            passed(f"{self._description} ({remark})" if remark else self._description, self._began)

    def _receive(self, expected: str) -> str:
        kind, text = self._pipe.recv() if self._pipe.poll(CLIENT_SECONDS) else ("failed", "It hangs.")
        if kind != expected:
            self._failure = text or "It never paused."
        return text


def _run_program(program: clients.Program, remote: Path, local: Path, pipe: Connection) -> None:
    def pause() -> None:
        pipe.send(("ready", ""))
        pipe.recv()

    try:
        pipe.send(("done", program(remote, local, pause)))
    except Exception:
        pipe.send(("failed", traceback.format_exc()))


def format_mount_command(version: str, directory: Path) -> list[str]:
    directory.mkdir(parents=True)
    sizes = f"rsize={clients.TRANSFER_BYTES},wsize={clients.TRANSFER_BYTES}"
    options = f"{VERSIONS[version]},{sizes},retry=0,write=eager"  # otherwise COMMIT follows each write-back
    return ["mount.nfs", f"127.0.0.1:{MOUNT_POINT}", str(directory), "-o", options]


def find_versions(name: str) -> list[str]:
    """Return the versions that support a program."""
    return [version for version in VERSIONS if name != "lock" or "nolock" not in VERSIONS[version]]


def check_other_writer(server: NfsServer) -> None:
    with mount_as_other_writer():
        for name, program in other_writer.IMMEDIATE.items():
            for version in find_versions(name):
                ClientProcess(OTHER_WRITER, version, name, program).report()
        run_disrupted(OTHER_WRITER, other_writer.PAUSING, server.drop_caches)


def check_disruption(server: NfsServer, stage: str) -> None:
    # nfsd keeps the open files and locks of version 4 in the dead mount, so only durability is checked there.
    programs = clients.BUSY if stage == "replaced-mount" else clients.IDLE | clients.BUSY
    run_disrupted(stage, programs, lambda: DISRUPTIONS[stage](server))


def run_disrupted(stage: str, programs: dict[str, clients.Program], disrupt: Callable[[], None]) -> None:
    """Run all programs up to their pause, call `disrupt`, and let them finish."""
    processes: list[ClientProcess] = []
    for name, program in programs.items():
        # Version 3 starts last, because nfsd closes its files after two seconds, which stores their data.
        for version in reversed(find_versions(name)):
            processes.append(ClientProcess(stage, version, name, program))
            processes[-1].wait_until_ready()
    began = time.monotonic()
    disrupt()
    passed(f"{stage}: the server is back", began)
    for process in processes:
        process.resume()
    for process in processes:
        process.report()


def check_unmounted(server: NfsServer) -> None:
    """Start nfsd without the tree, as happens at boot if the mount fails and no unit depends on it."""
    began = time.monotonic()
    server.stop_nfsd()
    server.unmount_tree()
    server.start_nfsd()
    for version in VERSIONS:
        new = Path("/mnt/new", version)
        assert not _succeeds(["touch", f"/mnt/{version}/file"]), (
            f"A connected version {version} client wrote."
        )
        if _succeeds(format_mount_command(version, new)):
            assert not _succeeds(["touch", str(new / "file")]), f"A new version {version} client wrote."
    assert not os.listdir(MOUNT_POINT)
    passed("unmounted: clients are refused, and the bare directory stays empty", began)
    began = time.monotonic()
    server.stop_nfsd()
    server.mount_tree()
    server.start_nfsd()
    for version in VERSIONS:
        directory = Path("/mnt/again", version)
        run(*format_mount_command(version, directory))
        run("touch", directory / f"written-by-{version}")
        assert (MOUNT_POINT / f"written-by-{version}").exists()
    passed("unmounted: clients are admitted once the tree is mounted", began)


def _succeeds(command: list[str]) -> bool:
    process = subprocess.Popen(command)
    with suppress(subprocess.TimeoutExpired):
        return process.wait(REFUSAL_SECONDS) == 0
    print(f"{command[0]} got no reply.")
    process.kill()
    return False


def main(store: str, *stages: str) -> None:
    began = time.monotonic()
    server = NfsServer(Path(store))
    server.mount_tree()
    server.configure()
    server.start_nfsd()
    for version in VERSIONS:
        run(*format_mount_command(version, Path("/mnt", version)))
    passed(f"Linux {os.uname().release} exports the tree with the line of `blockstore share nfs`", began)
    for stage in stages:
        if stage in DISRUPTIONS:
            check_disruption(server, stage)
        elif stage == OTHER_WRITER:
            check_other_writer(server)
        else:
            check_unmounted(server)
    print(FINISHED)


if __name__ == "__main__":
    try:
        main(*sys.argv[1:])
    except Exception:
        traceback.print_exc()
    os._exit(0)  # do not wait for clients that hang; the host reads the results from the output
