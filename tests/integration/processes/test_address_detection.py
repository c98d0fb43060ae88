"""Address detection for nodes that listen on a wildcard address.

Each test runs in an isolated network namespace.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from blockstore.daemon.setup.node_directory import NodeDirectory, NodeEndpoint

ROUTED = """
ip link add wan type veth peer name far
ip link add docker0 type veth peer name inner
ip address add 172.17.0.1/16 dev docker0
ip address add 10.9.8.7/24 dev wan
ip -6 address add fd09::7/64 dev wan nodad
for one in wan far docker0 inner; do ip link set $one up; done
ip route add default via 10.9.8.1
ip -6 route add default via fd09::1
"""
UNROUTED = ROUTED[: ROUTED.index("ip route")]

COMMAND = sys.executable, "-m", "blockstore_cli.main"
Machine = Callable[..., subprocess.Popen[str]]


@pytest.fixture
def machine(tmp_path: Path) -> Machine:
    """A function that runs the CLI in a network namespace configured by a script."""
    try:
        subprocess.run(["unshare", "--net", "ip", "link"], check=True, capture_output=True)
    except OSError, subprocess.CalledProcessError:
        pytest.skip("network namespaces take root and iproute2")

    def start(script: str, *line: str) -> subprocess.Popen[str]:
        script = f'set -e; ip link set lo up; {script}\nexec "$@"'
        return subprocess.Popen(
            ["unshare", "--net", "sh", "-c", script, "sh", *COMMAND, *line],
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
            cwd=tmp_path, env=os.environ | {"XDG_CONFIG_HOME": str(tmp_path)},
        )  # fmt: skip

    return start


def ended(process: subprocess.Popen[str]) -> tuple[int, str, str]:
    output, errors = process.communicate()
    return process.returncode, output, errors


@pytest.mark.parametrize(
    ("listen", "address"), [("0.0.0.0:7440", "10.9.8.7:7440"), ("[::]:7440", "[fd09::7]:7440")]
)
def test_wildcard_init_records_detected_address(
    machine: Machine, tmp_path: Path, listen: str, address: str
) -> None:
    code, output, errors = ended(machine(ROUTED, "cluster", "init", "n", "--listen", listen, "--json"))
    assert code == 0, errors
    assert json.loads(output)["store"] == f"tcp://{address}"
    assert address in errors
    assert "--advertise" in errors
    node_config = NodeDirectory(tmp_path / "n").read()
    assert (node_config.reached.address, node_config.bound.host) == (
        address,
        listen.rpartition(":")[0].strip("[]"),
    )


def test_advertise_is_required_without_default_route(machine: Machine, tmp_path: Path) -> None:
    """Without a default route, there is no way to tell which address is reachable."""
    line = "cluster", "init", "n", "--listen", "0.0.0.0:7440"
    code, _, errors = ended(machine(UNROUTED, *line))
    assert (code, "--advertise HOST:7440" in errors) == (64, True), errors
    assert not (tmp_path / "n").exists()
    assert ended(machine(UNROUTED, *line, "--advertise", "10.9.8.7:7440"))[0] == 0


def test_node_switched_to_wildcard_is_reachable(machine: Machine, tmp_path: Path) -> None:
    """The node was created on loopback, which is the default."""
    assert ended(machine(ROUTED, "cluster", "init", "n"))[0] == 0
    start = "node", "start", "n", "--ready-json", "--listen", "0.0.0.0:7440", "--metrics", "0.0.0.0:7442"
    code, _, errors = ended(machine(UNROUTED, *start))
    assert (code, "--advertise" in errors) == (64, True), errors
    daemon = machine(ROUTED, *start)
    assert daemon.stdout is not None
    ready = json.loads(daemon.stdout.readline() or "{}")
    joined = subprocess.run(
        ["nsenter", f"--net=/proc/{daemon.pid}/ns/net", *COMMAND, "cluster", "join", "m", "--json",
         "--store", "tcp://10.9.8.7:7440", "--credentials", "n/admin.pem", "--listen", "0.0.0.0:7450"],
        capture_output=True, text=True, cwd=tmp_path,
    )  # fmt: skip
    daemon.terminate()
    _, _, errors = ended(daemon)
    assert ready, errors
    assert json.loads(joined.stdout or "{}").get("address") == "10.9.8.7:7450", joined.stderr
    assert (ready["address"], ready["metrics"]) == ("10.9.8.7:7440", "10.9.8.7:7442")
    assert "address_detected listen=0.0.0.0 advertise=10.9.8.7" in errors
    node_config = NodeDirectory(tmp_path / "n").read()
    assert node_config.bound == NodeEndpoint("0.0.0.0", 7440, 7441)
    assert node_config.reached == NodeEndpoint("10.9.8.7", 7440, 7441)
