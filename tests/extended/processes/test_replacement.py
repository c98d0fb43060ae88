"""`cluster join --replace` with real daemons, interruptions and released clients."""

from __future__ import annotations

import runpy
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
import trio

import blockstore
from blockstore.daemon.local_cluster import LocalCluster, LocalNode, find_free_ports
from blockstore.daemon.setup import setup
from blockstore.runtime.net import reachability
from tests.support.command_line import CommandRunner, command  # noqa: F401
from tests.support.paths import ROOT
from tests.support.processes.release import released
from tests.support.waiting import LIMIT_SECONDS, wait_for, wait_until

CLIENT = """
import select, sys, blockstore
location, credentials, name, limit = *sys.argv[1:4], float(sys.argv[4])
with blockstore.connect(location, credentials=credentials or None) as store:
    bucket, number, is_last = store.bucket("kept"), 0, False
    while not is_last:
        is_last = bool(select.select([sys.stdin], [], [], 0.3)[0])
        bucket.put(f"{name}-{number}", b"%06d" % number * 20_000, timeout=limit)
        assert bucket.get(f"{name}-{number // 2}", timeout=limit) == b"%06d" % (number // 2) * 20_000
        if not number:
            print("running", flush=True)
        number += 1
"""


@contextmanager
def released_client(cluster: LocalCluster, commit: str) -> Iterator[None]:
    """Write and read over one connection, without any error, from before the block until after it."""
    arguments = (cluster.location, str(cluster.credentials or ""), commit, str(LIMIT_SECONDS))
    line = [*released(commit), sys.executable, "-c", CLIENT, *arguments]
    pipe = subprocess.PIPE
    with subprocess.Popen(line, stdin=pipe, stdout=pipe, stderr=pipe, text=True) as client:
        try:
            assert client.stdout.readline(), client.stderr.read()
            yield
            _, errors = client.communicate(timeout=LIMIT_SECONDS)
            assert client.returncode == 0, errors
        finally:
            client.kill()


def wait_until_healthy(store: blockstore.Store, nodes: list[int]) -> blockstore.Status:
    def is_healthy(status: blockstore.Status) -> bool:
        stoppable = [node.node for node in status.nodes if node.live and node.may_stop]
        return stoppable == nodes and not status.severity

    return wait_for(lambda: store.status(timeout=LIMIT_SECONDS), is_healthy)


@pytest.mark.parametrize("security", ["tls", "plain"])
def test_dead_node_is_replaced_at_its_address_and_cannot_return(
    tmp_path: Path,
    command: CommandRunner,  # noqa: F811
    security: setup.Security,
) -> None:
    with ExitStack() as stack:
        cluster = stack.enter_context(LocalCluster.create(tmp_path / "lab", 3, security=security))
        store = stack.enter_context(blockstore.connect(cluster.location, credentials=cluster.credentials))
        store.create_bucket("kept", policy="replicated(3)")
        before, old = wait_until_healthy(store, [1, 2, 3]).nodes[0], cluster.nodes[0]
        for commit in ("7dafc12", "199d93c", "5685fc84", "1756af66", "198fc47d", "69d78c8f", "f5adc197"):
            stack.enter_context(released_client(cluster, commit))
        new = LocalNode(4, tmp_path / "new", old.address)
        admin = ["--store", cluster.location]
        admin += ["--credentials", str(cluster.credentials)] if cluster.credentials else []
        join = ("cluster", "join", new.directory, "--listen", old.address, *admin)
        assert "still running" in command(*join, "--replace", "1", code=64).err
        command(*join, "--replace", "machine-9", code=66)

        old.kill()
        wait_until(lambda: not store.status(timeout=LIMIT_SECONDS).nodes[0].live)
        assert "--replace 1" in command("node", "remove", "1", "--yes", *admin, code=64).err
        assert "--replace 1" in command(*join, code=73).err
        report = command(*join, "--replace", "1", "--json").json()
        assert (report["node"], report["replaced"]) == (4, [1])

        old.spawn()
        wait_until(lambda: "node_refused" in old.log.read_text())
        old.kill()
        cluster.nodes[0] = new
        new.start(LIMIT_SECONDS)
        after = wait_until_healthy(store, [2, 3, 4]).nodes[-1]
        assert (after.address, after.machine, after.zone) == (before.address, before.machine, before.zone)
        cluster.nodes[1].kill()  # The last write of each client needs the new node.


def test_interrupted_replacement_of_a_machine_is_completed_by_the_same_command(
    tmp_path: Path,
    command: CommandRunner,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def interrupt(name: str, n_calls: int) -> None:
        """Run the replacement until `setup` calls the function for the nth time."""
        original, calls = getattr(setup, name), []

        def interrupting(*arguments, **options) -> None:
            calls.append(name)
            if len(calls) == n_calls:
                raise KeyboardInterrupt
            original(*arguments, **options)

        with monkeypatch.context() as patch:
            patch.setattr(setup, name, interrupting)
            command(*replace, code=130)

    monkeypatch.chdir(tmp_path)
    with (
        LocalCluster.create(tmp_path / "lab", 1) as cluster,
        blockstore.connect(cluster.location, credentials=cluster.credentials) as store,
    ):
        admin = ("--store", cluster.location, "--credentials", cluster.credentials)
        join = ("cluster", "join", "--per-disk", "--listen", f"127.0.0.1:{find_free_ports(15)}", *admin)
        command(*join, "old", "--disk=x/a", "--disk=x/b", "--machine=big", "--zone=rack")
        before = [(node.address, node.machine, node.zone) for node in store.status().nodes]
        assert "directory" in command(*join, "old", "--disk=x/c", "--replace=big", code=64).err
        command("credential", "create", "new", "--role=join", "--nodes=2", "--replace=big", *admin)
        replace = (*join, "new", "--disk=y/a", "--disk=y/b", "--replace=big", "--credentials=new.pem")
        interrupt("save_plan", 1)
        interrupt("bootstrap_node", 1)
        assert [node.node for node in store.status().nodes] == [1, 4]
        interrupt("delete_plan", 1)
        interrupt("bootstrap_node", 1)
        for _ in range(2):
            assert [node["node"] for node in command(*replace, "--json").json()["nodes"]] == [4, 5]
        assert [(node.address, node.machine, node.zone) for node in store.status().nodes] == before
        events = store.audit_trail(credential="new").events
        assert [(event.code, event.subject) for event in events] == [
            ("node-replaced", "2"), ("node-replaced", "3"), ("node-joined", "4"), ("node-joined", "5"),
        ]  # fmt: skip

        (node,) = command(*join, "third", "--disk=z/b", "--replace=5", "--json").json()["nodes"]
        assert f"tcp://{node['address']}" == before[2][0]  # A lower port is free on this host.


def test_container_entry_point_replaces_the_node_that_its_credential_names(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def call(line: list[str], **options) -> int:
        return subprocess.run(
            [sys.executable, "-m", "blockstore_cli.main", *line[1:]], check=True, **options
        ).returncode

    entry = runpy.run_path(str(ROOT / "packaging/container/entry.py"))
    with LocalCluster.create(tmp_path / "lab", 1) as cluster:
        listen, key = f"127.0.0.1:{find_free_ports(1)}", tmp_path / "join.pem"
        setup.join_cluster(
            tmp_path / "old", store=cluster.location, credentials=cluster.credentials, listen=listen
        )
        monkeypatch.setattr(subprocess, "call", call)
        monkeypatch.setenv("BLOCKSTORE", cluster.location)
        monkeypatch.setenv("BLOCKSTORE_CREDENTIALS", str(cluster.credentials))
        monkeypatch.setattr(sys, "argv", ["entry", "credential", "new", "join", "2"])
        assert entry["main"]() == 0
        key.write_text(capfd.readouterr().out)
        entry["join"](key, [str(tmp_path / "new"), "--listen", listen])
        view = setup.fetch_view_for_joining(cluster.location, cluster.credentials)
        assert [node.node for node in view.nodes] == [1, 3]


def test_new_client_skips_a_seed_at_which_a_replacement_is_joining(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def connect() -> None:
        location = f"tcp://127.0.0.1:{port},{cluster.nodes[0].address}"
        with blockstore.connect(location, credentials=cluster.credentials) as store:
            store.create_bucket("reached", timeout=LIMIT_SECONDS)

    async def join() -> None:
        async with reachability.serve_token("127.0.0.1", [port], token):
            await trio.to_thread.run_sync(connect)

    monkeypatch.setattr(reachability, "SECONDS_MAX", LIMIT_SECONDS)
    with LocalCluster.create(tmp_path / "lab", 1) as cluster:
        port, token = find_free_ports(1), b"t" * reachability.TOKEN_BYTES
        trio.run(join)
