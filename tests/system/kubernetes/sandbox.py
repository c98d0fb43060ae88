"""Run the cluster in its own user, mount, network, PID, UTS and IPC namespaces.

The cluster's root is an unprivileged user of the machine, so a kubelet can change neither the machine's
control groups nor its kernel settings. The network has no route to the outside.

The first process of the namespaces exits when its standard input closes. The kernel then kills all other
processes and removes all mounts, even if the test was killed.
"""

from __future__ import annotations

import ctypes
import json
import os
import shlex
import shutil
import socket
import stat
import subprocess
import sys
import tempfile
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NoReturn

from tests.support.bare_debian import run
from tests.system.kubernetes.api import WAIT_SECONDS, fetch, has_condition, wait_until
from tests.system.kubernetes.components import NODES, Components
from tests.system.kubernetes.name_server import serve_names

ROOT_ID = 300_000
"""The machine's user and group ID of the cluster's root."""
FUSE_DEVICE = os.makedev(10, 229)
NEW_MOUNTS, NEW_UTS, NEW_IPC = 0x20000, 0x4000000, 0x8000000
NEW_USERS, NEW_PIDS, NEW_NETWORK = 0x10000000, 0x20000000, 0x40000000
SET_DUMPABLE = 4
LIBC = ctypes.CDLL(None, use_errno=True)


@contextmanager
def run_cluster(archive: Path, programs: dict[str, Path]) -> Iterator[Path]:
    """Start a cluster whose nodes have imported `archive`, and yield its directory once they are ready.

    The calling process joins the cluster's network namespace.
    """
    with tempfile.TemporaryDirectory(prefix="blockstore-kubernetes-") as name:
        work = Path(name)
        for folder in (work, work / "logs"):
            folder.mkdir(exist_ok=True)
            os.chown(folder, ROOT_ID, ROOT_ID)
        shutil.copyfile(archive, work / "image.tar")
        command = [sys.executable, "-m", __name__, name, json.dumps(programs, default=str)]
        sandbox = subprocess.Popen(command, stdin=subprocess.PIPE, bufsize=0, start_new_session=True)

        def wait_for(condition: Callable[[], bool], description: str) -> None:
            wait_until(lambda: sandbox.poll() is not None or condition(), description)
            assert sandbox.poll() is None, f"The cluster exited while the test waited until {description}."

        try:
            uid_map = Path(f"/proc/{sandbox.pid}/uid_map")
            wait_for(lambda: not uid_map.read_text(), "the user namespace exists")
            for kind in ("uid", "gid"):
                Path(f"/proc/{sandbox.pid}/{kind}_map").write_text(f"0 {ROOT_ID} 65536")
            sandbox.stdin.write(b"\n")
            wait_for((work / "started").exists, "all components have started")
            _write_enter_script(work, sandbox.pid, programs)
            join_cluster(work)
            wait_for(_is_cluster_ready, "all nodes are ready")
            yield work
        except Exception:
            print_component_logs(work)
            raise
        finally:
            sandbox.stdin.close()
            sandbox.wait(WAIT_SECONDS)


def join_cluster(work: Path) -> None:
    """Move this process into the cluster's network, and point kubectl at the cluster."""
    with open(work / "network") as namespace:
        _call(LIBC.setns, namespace.fileno(), NEW_NETWORK)
    os.environ.update(_client_environment(work))


def print_component_logs(work: Path) -> None:
    for log in sorted(work.glob("logs/*.log")):
        lines = log.read_text(errors="replace").splitlines()[-10:]
        print(f"--- {log.stem}", *(line[:400] for line in lines), sep="\n")


def _client_environment(work: Path) -> dict[str, str]:
    return {
        "KUBECONFIG": f"{work}/kubeconfig",
        "KUBECACHEDIR": f"{work}/client/cache",
        "PATH": f"{work}/client:{os.environ['PATH']}",
    }


def _write_enter_script(work: Path, pid: int, programs: dict[str, Path]) -> None:
    (work / "network").symlink_to(f"/proc/{pid}/ns/net")
    (work / "client").mkdir()
    for name in ("kubectl", "ctr"):
        (work / "client" / name).symlink_to(programs[name])
    variables = [f"{name}={value}" for name, value in _client_environment(work).items()]
    command = shlex.join(["env", *variables, "nsenter", f"--net={work}/network"])
    (work / "enter").write_text(f'#!/bin/sh\nexec {command} "$@"\n')
    (work / "enter").chmod(0o755)


def _is_cluster_ready() -> bool:
    nodes = fetch("/api/v1/nodes")["items"]
    ready = [node for node in nodes if has_condition(node, "Ready") and not node["spec"].get("taints")]
    return len(ready) == len(NODES) and bool(fetch("/api/v1/namespaces/default/serviceaccounts/default"))


def _call(function: Callable[..., int], *arguments: int) -> None:
    if function(*arguments):
        raise OSError(ctypes.get_errno(), f"{function.__name__}: {os.strerror(ctypes.get_errno())}")


def _mount_programs_and_device(programs: dict[str, str]) -> None:
    """Give the cluster's unprivileged root the programs and /dev/fuse, whatever their permissions are."""
    run("mount", "--make-rprivate", "/")
    os.mkdir("bin")
    run("mount", "-t", "tmpfs", "tmpfs", "bin")
    for name, path in programs.items():
        Path("bin", name).touch()
        run("mount", "--bind", "-o", "ro", path, f"bin/{name}")
    os.mknod("bin/fuse", stat.S_IFCHR, FUSE_DEVICE)
    os.chmod("bin/fuse", 0o666)
    run("mount", "--bind", "bin/fuse", "/dev/fuse")


def _enter_namespaces(work: str, programs: dict[str, str]) -> NoReturn:
    os.chdir(work)
    _call(LIBC.unshare, NEW_MOUNTS)
    _mount_programs_and_device(programs)
    _call(LIBC.unshare, NEW_USERS)
    if not os.read(0, 1):  # Only a process outside the user namespace can map its IDs.
        sys.exit(1)
    os.setgroups([])
    os.setgid(0)
    os.setuid(0)
    _call(LIBC.prctl, SET_DUMPABLE, 1)  # setuid made the files in /proc/self inaccessible
    _call(LIBC.unshare, NEW_MOUNTS | NEW_NETWORK | NEW_PIDS | NEW_UTS | NEW_IPC)
    if init := os.fork():
        sys.exit(os.waitstatus_to_exitcode(os.waitpid(init, 0)[1]))
    os.environ.clear()
    os.environ.update(PATH=f"{work}/bin:/usr/bin:/bin", HOME=work)
    threading.Thread(target=_exit_after, args=[_wait_for_end_of_input]).start()
    _exit_after(_run_components)


def _wait_for_end_of_input() -> None:
    os.read(0, 1)


def _run_components() -> None:
    run("mount", "-t", "proc", "proc", "/proc")
    socket.sethostname("cluster")
    components = Components()
    components.start_all()
    threading.Thread(target=_exit_after, args=[serve_names]).start()
    Path("started").touch()
    raise RuntimeError(f"{components.wait_for_exit()} has exited.")


def _exit_after(task: Callable[[], None]) -> NoReturn:
    """Run `task`, and then stop the cluster by exiting from its first process."""
    code = 1
    try:
        task()
        code = 0
    except Exception:
        traceback.print_exc()
    finally:
        os._exit(code)


if __name__ == "__main__":
    _enter_namespaces(sys.argv[1], json.loads(sys.argv[2]))
