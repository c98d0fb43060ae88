"""A minimal container engine on runc, with volumes, host names and a bridge.

It runs in the namespaces that `__main__.py` creates and cannot reach the host's network.
"""

from __future__ import annotations

import http.client
import json
import shutil
import subprocess
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from tests.support import waiting
from tests.support.bare_debian import run

WAIT_SECONDS = 120
SUBNET = "10.43.0"


def wait_until(condition: Callable[[], object], description: str) -> None:
    """Poll slowly, because many conditions start a process in a container."""
    waiting.wait_until(condition, description, poll_seconds=0.2)


@dataclass
class ContainerSettings:
    """The settings of a compose service or pod. `volumes` maps mount paths to volume names."""

    host: str
    environment: dict[str, str]
    volumes: dict[str, str]
    tmpfs: list[str]
    command: list[str] | None = None
    read_only_volumes: list[str] = field(default_factory=list)


class ContainerEngine:
    def __init__(self, archive: Path, work: Path) -> None:
        """Unpack the archive, which must be both an OCI layout and a `docker save` archive."""
        self.work, self.root = work, work / "image" / "rootfs"
        self.containers: list[Container] = []
        (layout := work / "layout").mkdir()
        run("tar", "-xf", archive, "-C", layout)
        (self.tag,) = run("umoci", "list", "--layout", layout).split()
        run("skopeo", "copy", "--quiet", f"docker-archive:{archive}", f"oci:{layout}:loaded")
        self.root.parent.mkdir()
        run("umoci", "--log=error", "raw", "unpack", "--image", f"{layout}:loaded", self.root)
        output = run("skopeo", "inspect", "--config", "--raw", f"docker-archive:{archive}")
        self.image = json.loads(output)["config"]
        (work / "hosts").write_text("127.0.0.1 localhost\n")
        run("mount", "-t", "tmpfs", "tmpfs", "/run")  # for the names of namespaces and runc's state
        run("ip", "link", "add", "bridge0", "up", "type", "bridge")
        run("ip", "address", "add", f"{SUBNET}.1/24", "dev", "bridge0")

    def volume(self, name: str, at: str) -> Path:
        """Return a volume's directory. As in Docker, a new one inherits its owner and mode from the image."""
        path = self.work / "volumes" / name
        if not path.exists():
            path.parent.mkdir(exist_ok=True)
            run("cp", "-a", f"{self.root}{at}", path)
        return path

    def start(self, settings: ContainerSettings) -> Container:
        """Start a container at a new address, as Kubernetes does for a pod."""
        container = Container(self, settings, len(self.containers) + 2)
        self.containers.append(container)
        named = {existing.settings.host: existing.address for existing in self.containers} | {
            "localhost": "127.0.0.1"
        }
        with open(self.work / "hosts", "r+") as hosts:  # never empty: running containers read it
            hosts.write("".join(f"{address:15} {host}\n" for host, address in sorted(named.items())))
        container.start()
        return container

    def kill_all(self) -> None:
        for container in self.containers:
            container.kill()


class Container:
    def __init__(self, engine: ContainerEngine, settings: ContainerSettings, number: int) -> None:
        self.engine, self.settings = engine, settings
        self.name, self.address = f"c{number}", f"{SUBNET}.{number}"
        self.bundle = engine.work / self.name

    def start(self) -> None:
        name = self.name
        run("ip", "netns", "add", name)
        run(
            "ip",
            "link",
            "add",
            name,
            "up",
            "master",
            "bridge0",
            "type",
            "veth",
            "peer",
            "eth0",
            "netns",
            name,
        )
        setup = f"address add {self.address}/24 dev eth0\nlink set eth0 up\nlink set lo up\n"
        run("ip", "-n", name, "-batch", "-", text=setup)
        self.bundle.mkdir()
        (self.bundle / "config.json").write_text(json.dumps(self._specification()))
        with open(self.bundle / "log", "w") as log:
            command = ["runc", "run", "--bundle", self.bundle, name]
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def log(self) -> str:
        return (self.bundle / "log").read_text()

    def attempt(self, *command: str, text: str = "") -> subprocess.CompletedProcess[str]:
        inside = ["runc", "exec", self.name, *command]
        return subprocess.run(inside, input=text, capture_output=True, text=True, timeout=WAIT_SECONDS)

    def execute(self, *command: str, text: str = "") -> str:
        done = self.attempt(*command, text=text)
        assert done.returncode == 0, f"{command} ended with {done.returncode}: {done.stdout}{done.stderr}"
        return done.stdout

    def is_healthy(self) -> bool:
        return self.attempt(*self.engine.image["Healthcheck"]["Test"][1:]).returncode == 0

    def ask(self, path: str, port: int = 7442) -> int:
        """Send a GET from outside and return its status, or 0 if the connection fails."""
        assert self.process.poll() is None, f"{self.settings.host} ended with {self.process.returncode}"
        connection = http.client.HTTPConnection(self.address, port, timeout=10)
        try:
            connection.request("GET", path)
            return connection.getresponse().status
        except OSError:
            return 0
        finally:
            connection.close()

    def wait_for(self, path: str, status: int = 200, port: int = 7442) -> None:
        wait_until(lambda: self.ask(path, port) == status, f"{path} of {self.settings.host} says {status}")

    def wait_for_log(self, words: str) -> None:
        wait_until(lambda: words in self.log() or self.process.poll() is not None, f"it says {words!r}")
        assert words in self.log(), f"{self.settings.host} ended without saying {words!r}"

    def stop(self) -> int:
        run("runc", "kill", self.name, "TERM")
        return self.process.wait(WAIT_SECONDS)

    def kill(self) -> None:
        if self.process.poll() is None:
            subprocess.run(["runc", "kill", self.name, "KILL"], timeout=WAIT_SECONDS)
            self.process.wait(WAIT_SECONDS)

    def lose_data(self) -> None:
        shutil.rmtree(self.engine.volume(self.settings.volumes["/data"], "/data"))

    def _specification(self) -> dict[str, object]:
        engine, settings = self.engine, self.settings
        uid, gid = map(int, engine.image["User"].split(":"))
        mounts = [
            _mount("/proc", "proc", "proc"),
            _mount("/dev", "tmpfs", "tmpfs", ["nosuid", "mode=755"]),
            _mount("/sys", "sysfs", "sysfs", ["ro"]),
            _mount("/etc/hosts", "bind", engine.work / "hosts", ["bind", "ro"]),
            *(_mount(at, "tmpfs", "tmpfs", ["nosuid", "nodev", "noexec"]) for at in settings.tmpfs),
        ]
        for at, name in settings.volumes.items():
            access = "ro" if at in settings.read_only_volumes else "rw"
            mounts.append(_mount(at, "bind", engine.volume(name, at), ["bind", access]))
        namespaces = [{"type": kind} for kind in ("pid", "ipc", "uts", "mount")]
        return {
            "ociVersion": "1.0.2",
            "hostname": settings.host.partition(".")[0],
            "root": {"path": str(engine.root), "readonly": True},
            "mounts": mounts,
            "process": {
                "user": {"uid": uid, "gid": gid},
                "args": engine.image["Entrypoint"] + (settings.command or engine.image["Cmd"]),
                "env": engine.image["Env"]
                + [f"{name}={value}" for name, value in settings.environment.items()],
                "cwd": "/",
                "capabilities": {"bounding": []},
                "noNewPrivileges": True,
            },
            "linux": {
                "cgroupsPath": f"{engine.work.name}-{self.name}",
                "namespaces": [*namespaces, {"type": "network", "path": f"/run/netns/{self.name}"}],
            },
        }


def _mount(at: str, kind: str, source: str | Path, options: Sequence[str] = ()) -> dict[str, object]:
    return {"destination": at, "type": kind, "source": str(source), "options": options}
