"""Operations on the resources of the test cluster."""

from __future__ import annotations

import json
import re
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.system.kubernetes.api import WAIT_SECONDS, fetch, has_condition, request, wait_until


def attempt(
    *command: str | Path, text: str = "", cwd: Path | None = None
) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, input=text, cwd=cwd, capture_output=True, text=True, timeout=WAIT_SECONDS)


def output_of(done: subprocess.CompletedProcess[str]) -> str:
    assert done.returncode == 0, f"{done.args} exited with {done.returncode}: {done.stdout}{done.stderr}"
    return done.stdout


def kubectl(*arguments: str | Path, text: str = "") -> str:
    return output_of(attempt("kubectl", *arguments, text=text))


def apply(*resources: dict[str, Any]) -> None:
    kubectl("apply", "-f", "-", text=json.dumps({"apiVersion": "v1", "kind": "List", "items": resources}))


def find_commands(page: Path, words: str) -> str:
    """Return the only block of shell commands on the page that contains `words`."""
    blocks = re.findall(r"^```sh.*?\n(.*?)^```", page.read_text(), re.DOTALL | re.MULTILINE)
    (block,) = (block for block in blocks if words in block)
    return block


def run_commands(commands: str, folder: Path) -> None:
    """Run commands from the manual. A warning, as for a violated Pod Security level, is a failure."""
    done = attempt("bash", "-euo", "pipefail", "-c", commands, cwd=folder)
    output_of(done)
    assert "Warning:" not in done.stderr, done.stderr


@dataclass(frozen=True)
class Pod:
    name: str
    namespace: str = "default"
    container: str | None = None

    @property
    def path(self) -> str:
        return f"/api/v1/namespaces/{self.namespace}/pods/{self.name}"

    def fetch(self) -> Any:
        return fetch(self.path)

    def is_ready(self) -> bool:
        pod = self.fetch()
        return bool(pod) and "deletionTimestamp" not in pod["metadata"] and has_condition(pod, "Ready")

    def wait_until_ready(self) -> None:
        wait_until(self.is_ready, f"{self.name} is ready")

    def attempt(self, *command: str, text: str = "") -> subprocess.CompletedProcess[str]:
        container = [f"--container={self.container}"] if self.container else []
        options = ["--stdin", f"--namespace={self.namespace}", *container]
        return attempt("kubectl", "exec", *options, self.name, "--", *command, text=text)

    def execute(self, *command: str, text: str = "") -> str:
        return output_of(self.attempt(*command, text=text))

    def evict(self) -> int:
        """Request an eviction, and return the response's status."""
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": self.name}}
        return request("POST", f"{self.path}/eviction", eviction)[0]


def print_pod_logs() -> None:
    print(attempt("kubectl", "get", "pods,pvc", "--all-namespaces", "--output=wide").stdout)
    warnings = ("--all-namespaces", "--field-selector=type=Warning", "--sort-by=lastTimestamp")
    print(*attempt("kubectl", "get", "events", *warnings).stdout.splitlines()[-25:], sep="\n")
    for pod in fetch("/api/v1/pods")["items"]:
        path = Pod(pod["metadata"]["name"], pod["metadata"]["namespace"]).path
        for container in pod["spec"]["containers"]:
            for options in ("&previous=true", ""):
                status, log = request(
                    "GET", f"{path}/log?container={container['name']}&tailLines=30{options}"
                )
                if status == 200 and log:
                    print(f"--- {pod['metadata']['name']}, {container['name']}{options}")
                    print(log.decode(errors="replace"))
