"""A Kubernetes node without Kubernetes: a node plugin, a mounter, and the kubelet's calls and directories.

As in its container, the plugin has its own mount namespace, and its mounts propagate to the test's. The
mounter has no capabilities.
"""

from __future__ import annotations

import ast
import os
import select
import signal
import subprocess
import sys
from collections.abc import Generator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import yaml

from blockstore.gateway.csi import messages
from blockstore.gateway.csi.messages import AccessMode
from tests.support.csi_client import CsiClient, mount_capability
from tests.support.system_calls import pidfd_open
from tests.support.waiting import LIMIT_SECONDS, wait_until

COMMAND = (sys.executable, "-m", "blockstore_cli.main", "csi")
PACKAGING = Path(__file__).parents[2] / "packaging"
_INTERPRETER = """
import os, sys
names = {"os": os}
for line in sys.stdin:
    try:
        result = eval(line, names)
    except OSError as error:
        result = ("errno", error.errno)
    print(repr(result), flush=True)
"""


class DriverProcess:
    def __init__(self, command: Sequence[str | Path], log_path: Path) -> None:
        self.command, self.log_path = command, log_path
        self.start()

    def start(self) -> None:
        with self.log_path.open("wb") as log:
            self.process = subprocess.Popen(self.command, stdout=log, stderr=log)

    def log(self) -> str:
        return self.log_path.read_text()

    def wait_for_log(self, event: str, count: int = 1) -> None:
        wait_until(lambda: self.log().count(event) >= count or self.process.poll() is not None)
        assert self.log().count(event) >= count, self.log()

    def children(self) -> list[int]:
        pids = list[int]()
        for task in Path(f"/proc/{self.process.pid}/task").glob("*"):
            with suppress(FileNotFoundError, ProcessLookupError):
                pids += map(int, (task / "children").read_text().split())
        return pids

    def stop(self) -> None:
        self.process.terminate()
        assert self.process.wait(120) == 0, self.log()

    def kill(self) -> None:
        """Kill the process with its children, like the end of a container."""
        if self.process.poll() is None:
            self.process.send_signal(signal.SIGSTOP)
            for pid in self.children():
                with suppress(ProcessLookupError), open(pidfd_open(pid), "rb") as ended:
                    os.kill(pid, signal.SIGKILL)
                    # A dying server still holds its FUSE connection.
                    assert select.select([ended], [], [], LIMIT_SECONDS)[0]
            self.process.kill()
        self.process.wait()


class PodProcess:
    """A process that evaluates expressions. The test must not keep files of a mount open itself.

    Starting a mounter would close them in the child, which waits for that very mounter.
    """

    def __init__(self, directory: Path, user: int, groups: Sequence[int]) -> None:
        self.process = subprocess.Popen(
            [sys.executable, "-I", "-S", "-c", _INTERPRETER], stdin=subprocess.PIPE, stdout=subprocess.PIPE,
            text=True,
        )  # fmt: skip
        self(f"os.chdir({str(directory)!r}), os.setgroups({groups}), os.setgid({user}), os.setuid({user})")

    def begin(self, expression: str) -> None:
        print(expression, file=self.process.stdin, flush=True)

    def finish(self) -> Any:
        assert self.process.stdout is not None
        result = ast.literal_eval(self.process.stdout.readline())
        if isinstance(result, tuple) and result[0] == "errno":
            raise OSError(result[1], os.strerror(result[1]))
        return result

    def __call__(self, expression: str) -> Any:
        self.begin(expression)
        return self.finish()

    def write(self, name: str, data: bytes = b"") -> None:
        self(f"os.write(file := os.open({name!r}, os.O_WRONLY | os.O_CREAT), {data!r}), os.close(file)")

    def end(self) -> None:
        if self.process.returncode is None:
            self.process.kill()
            self.process.communicate()


class CsiNode:
    def __init__(self, directory: Path, store_options: Sequence[str], release: Sequence[str] = ()) -> None:
        self.kubelet, self.state = directory / "kubelet", directory / "state"
        self.socket, self.registration_socket = directory / "plugin" / "csi.sock", directory / "reg.sock"
        self.pods: list[PodProcess] = []
        self.mounter = DriverProcess(
            [*release, "setpriv", "--bounding-set=-all", *COMMAND, "mounter", "--state", self.state,
             *store_options],
            directory / "mounter.log",
        )  # fmt: skip
        self.plugin = DriverProcess(
            [*release, "unshare", "--mount", "--propagation=unchanged", *COMMAND, "node", "--node=worker-1",
             "--socket", self.socket, "--registration-socket", self.registration_socket,
             "--state", self.state],
            directory / "plugin.log",
        )  # fmt: skip
        self.client = CsiClient(self.socket)

    def staging_path(self, volume_id: str) -> Path:
        return self.kubelet / f"staged {volume_id}"  # The mount table escapes the space.

    def stage(self, volume_id: str, mode: int | None = None, **fields: Any) -> Path:
        path = Path(fields.pop("path", self.staging_path(volume_id)))
        with suppress(FileExistsError):
            os.mkdir(path)
        request = {"staging_target_path": str(path), "volume_capability": _capability(volume_id, mode)}
        self.client.call(messages.NODE_STAGE_VOLUME, volume_id=volume_id, **request | fields)
        return path

    def publish(
        self, volume_id: str, pod: str, mode: int | None = None, *, flags=(), group="", **fields: Any
    ) -> Path:
        request = {
            "staging_target_path": str(self.staging_path(volume_id)),
            "target_path": str(self.kubelet / pod),
            "volume_capability": _capability(volume_id, mode, mount_flags=flags, volume_mount_group=group),
        }
        self.client.call(messages.NODE_PUBLISH_VOLUME, volume_id=volume_id, **request | fields)
        return self.kubelet / pod

    def unpublish(self, volume_id: str, path: Path) -> None:
        self.client.call(messages.NODE_UNPUBLISH_VOLUME, volume_id=volume_id, target_path=str(path))

    def unstage(self, volume_id: str, path: Path | None = None) -> None:
        path = path or self.staging_path(volume_id)
        self.client.call(messages.NODE_UNSTAGE_VOLUME, volume_id=volume_id, staging_target_path=str(path))

    def stats(self, volume_id: str, path: Path) -> messages.NodeGetVolumeStatsResponse:
        return self.client.call(messages.NODE_GET_VOLUME_STATS, volume_id=volume_id, volume_path=str(path))

    def probe_mounter(self) -> str:
        """Run the manifest's readiness probe. Return "" if it passes, and otherwise its message."""
        *_, daemon_set = yaml.safe_load_all((PACKAGING / "kubernetes/csi.yaml").read_text())
        (container,) = daemon_set["spec"]["template"]["spec"]["containers"]
        _, *args, path = container["readinessProbe"]["exec"]["command"]
        command = [sys.executable, *args, self.state / Path(path).relative_to("/state")]
        result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
        return result.stderr or "failed" if result.returncode else ""

    def start_pod(self, directory: Path, user: int = 0, groups: Sequence[int] = ()) -> PodProcess:
        self.pods.append(PodProcess(directory, user, groups))
        return self.pods[-1]

    def mounts(self) -> list[str]:
        """Return the names of the mount points in the kubelet's directory, once for each mount."""
        paths = [line.split()[4] for line in Path("/proc/thread-self/mountinfo").read_text().splitlines()]
        return sorted(
            Path(path.replace("\\040", " ")).name for path in paths if Path(path).parent == self.kubelet
        )

    def is_idle(self) -> bool:
        """Return True if no mount, server, state directory or descriptor is left."""
        leftovers = [*self.mounts(), *self.mounter.children(), *(self.state / "mounts").iterdir()]
        return not leftovers and not any(
            map(_holds_fuse, (self.plugin.process.pid, self.mounter.process.pid))
        )


def _holds_fuse(pid: int) -> bool:
    return any(os.path.realpath(link) == "/dev/fuse" for link in Path(f"/proc/{pid}/fd").iterdir())


def _capability(volume_id: str, mode: int | None, **mount: Any) -> messages.VolumeCapability:
    default = AccessMode.MULTI_NODE_READER_ONLY if "@" in volume_id else AccessMode.MULTI_NODE_MULTI_WRITER
    return mount_capability(default if mode is None else mode, **mount)


@contextmanager
def running_node(store_options: Sequence[str], release: Sequence[str] = ()) -> Generator[CsiNode]:
    with ExitStack() as stack:
        directory = Path(stack.enter_context(TemporaryDirectory(prefix="csi-")))  # Socket paths are short.
        kubelet = directory / "kubelet"
        kubelet.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "--make-shared", "kubelet", kubelet], check=True)
        stack.callback(subprocess.run, ["umount", "--lazy", kubelet], check=True)
        node = CsiNode(directory, store_options, release)
        try:
            with node.client:
                node.plugin.wait_for_log("peer_connected")
                yield node
        finally:
            for process in (node.plugin, node.mounter):
                process.kill()
                print(process.log())
            for pod in node.pods:
                pod.end()
