"""Commands that create or start local nodes: option forwarding and next-step hints."""

from __future__ import annotations

import json
import re
import signal
import socket
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import blockstore
from blockstore.admin.diagnosis import DiagnosticFinding
from blockstore.control.recovery import RecoveryObjection, RecoveryStatement
from blockstore.daemon import main as daemon
from blockstore.daemon.setup import recover, setup
from blockstore.errors import AddressInUse, NotFound, Unavailable
from blockstore_cli import dev, main
from blockstore_cli import doctor as examined
from tests.unit.cli.scripted_store import ResultSequence, ScriptedCommands, ScriptedStore, fact, node, status


@pytest.fixture
def say(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> ScriptedCommands:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    for name in ("BLOCKSTORE", "BLOCKSTORE_CREDENTIALS"):
        monkeypatch.delenv(name, raising=False)
    return ScriptedCommands(monkeypatch, capsys)


def recorded(calls: list[Any], result: Any = None) -> Callable[..., Any]:
    def call(*arguments: Any, **options: Any) -> Any:
        calls.append((arguments, options))
        return result

    return call


def test_cluster_init_forwards_options(say: ScriptedCommands, monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[Any] = []
    created = SimpleNamespace(address="10.0.0.1:7440", credentials=Path("keys/admin.pem"))
    monkeypatch.setattr(setup, "init_cluster", recorded(calls, created))
    monkeypatch.setattr(socket, "gethostname", lambda: "host")
    line = "cluster init n --name lab --listen 10.0.0.1:7440 --bus-port 99 --disk a --disk b --zone hall/rack"
    printed = say(f"{line} --credentials-out keys/admin.pem --metrics 10.0.0.1:7442 --machine m").splitlines()
    assert re.search(r"luster lab\b.* keys/admin\.pem", printed[0])
    assert [command for command in printed if command.startswith("  ")] == [
        "  blockstore node start n",
        "  export BLOCKSTORE=tcp://10.0.0.1:7440 BLOCKSTORE_CREDENTIALS=keys/admin.pem",
        "  blockstore credential create admin-2 --role admin",
    ]
    options = {
        "name": "lab", "listen": "10.0.0.1:7440", "bus_port": 99, "disks": (Path("a"), Path("b")),
        "zone": ("hall", "rack"), "security": "tls", "credentials_out": Path("keys/admin.pem"),
        "advertise": None, "metrics": "10.0.0.1:7442", "machine": "m", "disk_class": "", "master_keys": [],
    }  # fmt: skip
    assert calls.pop() == ((Path("n"),), options)
    assert say.json(line) == {
        "cluster": "lab", "node": 1, "store": "tcp://10.0.0.1:7440", "credentials": "keys/admin.pem",
    }  # fmt: skip
    created.credentials = None
    printed = say("cluster init n --plain").splitlines()
    assert re.search(r"luster blockstore\b.* TLS", printed[0])
    assert printed[1:] == ["  blockstore node start n", "  export BLOCKSTORE=tcp://10.0.0.1:7440"]
    assert say.json("cluster init n --plain")["credentials"] is None
    usual = {
        "name": "blockstore", "listen": "127.0.0.1:7440", "bus_port": None, "disks": (), "zone": (),
        "security": "plain", "credentials_out": None, "advertise": None, "metrics": "default",
        "machine": "host", "disk_class": "", "master_keys": [],
    }  # fmt: skip
    assert calls.pop() == ((Path("n"),), usual)


def test_cluster_join_forwards_options(say: ScriptedCommands, monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[Any] = []
    monkeypatch.setattr(setup, "join_cluster", recorded(calls, 4))
    monkeypatch.setattr(socket, "gethostname", lambda: "host")
    line = (
        "cluster join n --store tcp://10.0.0.1:7440,10.0.0.2:7441 --credentials my.pem --listen 10.0.0.4:7440"
    )
    printed = say(f"{line} --bus-port 99 --disk a --zone hall/rack --advertise outside:7440 --metrics *:7442")
    assert re.fullmatch(r".*node 4\b.*\n  blockstore node start n\n", printed)
    assert calls.pop() == (
        (Path("n"),),
        {
            "store": "tcp://10.0.0.1:7440,10.0.0.2:7441", "credentials": Path("my.pem"),
            "listen": "10.0.0.4:7440",
            "bus_port": 99, "disks": (Path("a"),), "zone": ("hall", "rack"),
            "advertise": "outside:7440", "metrics": "*:7442", "machine": "host", "disk_class": "",
            "replacing": None, "accept_loss": False, "master_keys": [], "allows_unencrypted": False,
        },
    )  # fmt: skip
    assert say.json(line) == {"node": 4, "address": "10.0.0.4:7440", "dir": "n", "machine": "host"}


def test_node_start_forwards_options(say: ScriptedCommands, monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[Any] = []
    monkeypatch.setattr(daemon, "run_node", recorded(calls))
    usual = {
        "metrics_at": None, "ready_json": False, "accept_empty_disks": False, "listen": None,
        "advertise": None, "from_copy": False, "memory_bytes": None, "metrics_token_file": None,
    }  # fmt: skip
    for options, changed in (
        ("", {}),
        ("--metrics 0.0.0.0:9100", {"metrics_at": "0.0.0.0:9100"}),
        ("--metrics-token-file t", {"metrics_token_file": Path("t")}),
        ("--ready-json", {"ready_json": True}),
        ("--json", {"ready_json": True}),
        ("--accept-empty-disks", {"accept_empty_disks": True}),
        ("--from-copy", {"from_copy": True}),
        ("--memory 1.5G", {"memory_bytes": 3 << 29}),
        ("--listen 10.1.0.1:7440 --advertise a:7440", {"listen": "10.1.0.1:7440", "advertise": "a:7440"}),
    ):
        say(f"node start n {options}")
        assert calls.pop() == ((Path("n"),), usual | changed)


# --- control plane recovery

STATEMENTS = (RecoveryStatement("known", "There are 3 nodes."), RecoveryStatement("unknown", "Who led."))


def planned(*objections: str, is_done: bool = False) -> recover.RecoveryPlan:
    return recover.RecoveryPlan(
        2, Path("n2"), STATEMENTS, tuple(RecoveryObjection(item) for item in objections), is_done
    )


def test_recover_prints_plan_and_prompts(say: ScriptedCommands, monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[Any] = []

    def recover_control(*arguments: Any, **options: Any) -> recover.RecoveryPlan:
        calls.append((arguments, options))
        return planned(is_done=options.get("apply", False))

    monkeypatch.setattr(recover, "recover_control", recover_control)
    looked = (([Path("n2"), Path("n1")], [Path("a.found")]), {})
    line = "cluster recover n2 n1 --from a.found"
    printed = say(f"{line} --dry-run")
    assert re.search(r"\nknown +There are 3 nodes\.\nunknown +Who led\.", printed)
    assert "blockstore node start" not in printed
    say(line, code=64)
    assert re.match(r".*metadata.*\? .*--yes", say.err)
    assert [(tuple(map(list, arguments)), options) for arguments, options in calls] == [looked, looked]
    calls.clear()
    assert re.search(r"node 2\b.*\n  blockstore node start n2\n$", say(f"{line} --yes"))
    assert [options for _, options in calls] == [{}, {"apply": True, "force": True}]
    assert [tuple(map(list, arguments)) for arguments, _ in calls] == [looked[0], looked[0]]
    assert say.json(f"{line} --yes") == {
        "done": True, "first": 2, "objections": [],
        "statements": [{"certainty": item.certainty, "text": item.text} for item in STATEMENTS],
    }  # fmt: skip


def test_recover_with_objections_requires_confirmation(
    say: ScriptedCommands, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls: list[Any] = []
    monkeypatch.setattr(recover, "recover_control", recorded(calls, planned("Control is not lost.")))
    assert ":\n  Control is not lost.\n" in say("cluster recover n --dry-run")
    assert say.json("cluster recover n --dry-run")["objections"] == ["Control is not lost."]
    say("cluster recover n", code=64)
    assert re.search(r"warnings.*--yes", say.err)
    assert not any(options for _, options in calls)
    say("cluster recover n --yes", code=64)  # another node has started in the meantime
    assert say.err.startswith("Control is not lost.\n")


def test_recover_collect_writes_report_file(say: ScriptedCommands, monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[Any] = []
    result = SimpleNamespace(
        node=SimpleNamespace(node=2), disks=[SimpleNamespace(disk=21), SimpleNamespace(disk=22)]
    )
    monkeypatch.setattr(recover, "collect", recorded(calls, result))
    assert re.search(r"node 2 .*a\.found.* secret", say("cluster recover n --collect a.found"))
    assert calls == [((Path("n"), Path("a.found")), {})]
    assert say.json("cluster recover n --collect a.found") == {
        "node": 2,
        "file": "a.found",
        "disks": [21, 22],
    }
    for more in ("n2", "--from b.found"):
        say(f"cluster recover n {more} --collect a.found", code=64)
    assert len(calls) == 2


# --- doctor


@pytest.mark.parametrize(("verdicts", "code"), [("ok ok", 0), ("ok advice", 1), ("problem advice", 2)])
def test_the_doctors_worst_finding_is_the_exit_code(
    say: ScriptedCommands, monkeypatch: pytest.MonkeyPatch, verdicts: str, code: int
) -> None:
    calls: list[Any] = []
    first, second = verdicts.split()
    result = [
        DiagnosticFinding("python", first, "This is Python."),
        DiagnosticFinding("disk", second, "It is full.", "Make room."),
    ]
    monkeypatch.setattr(examined, "examine", recorded(calls, result))
    assert say("doctor --store ./data --credentials my.pem", code).splitlines() == [
        f"{first:8} python: This is Python.",
        f"{second:8} disk: It is full.",
        "         → Make room.",
    ]
    printed = say.json("doctor", code)
    assert (printed["severity"], printed["findings"][1]) == (
        code,
        {"check": "disk", "verdict": second, "what": "It is full.", "next_step": "Make room."},
    )
    assert [arguments for arguments, _ in calls] == [("./data", "my.pem"), (None, None)]


# --- dev


def test_dev_waits_until_all_nodes_are_live_and_redundant(monkeypatch: pytest.MonkeyPatch) -> None:
    silent = status(node(1), node(2, live=False))
    result = ResultSequence(
        Unavailable("Nobody is there yet."),
        status(node(1), node(2), leader=0),
        silent,
        status(node(1), node(2), facts=(fact("no-voter-to-spare"),)),
        status(node(1), node(2), facts=(fact("kept-once"),)),
        NotFound("a further question"),
    )
    store = ScriptedStore(status=result)
    monkeypatch.setattr(blockstore, "connect", lambda *_, **__: store)
    monkeypatch.setattr(dev.time, "sleep", lambda seconds: None)
    cluster = SimpleNamespace(
        location="tcp://127.0.0.1:1",
        credentials=None,
        nodes=[SimpleNamespace(node=n, running=True) for n in (1, 2)],
    )
    dev.wait_until_settled(cluster)
    assert len(store.asked) == 5
    cluster.nodes[1].running = False  # it is not waited for
    store = ScriptedStore(status=ResultSequence(silent))
    dev.wait_until_settled(cluster)
    cluster.nodes[1].running = True
    store = ScriptedStore(status=ResultSequence(NotFound("what no waiting brings")))
    with pytest.raises(NotFound):
        dev.wait_until_settled(cluster)
    store = ScriptedStore(status=ResultSequence(silent))
    monkeypatch.setattr(dev, "SETTLE_SECONDS_MAX", 0.0)
    with pytest.raises(Unavailable, match=r"node 2 .*offline"):
        dev.wait_until_settled(cluster)


class FakeDevCluster:
    """A fake `dev` cluster whose second daemon has exited."""

    location, credentials, directory = "tcp://127.0.0.1:7440", Path("/c/admin.pem"), Path("/c")

    def __init__(self) -> None:
        self.nodes = [
            SimpleNamespace(node=n, running=n != 2, log=f"/c/{n}/log", log_tail=lambda: "No space.")
            for n in (1, 2, 3)
        ]
        for number, item in enumerate(self.nodes):
            item.address, item.directory = f"127.0.0.1:{7440 + 2 * number}", Path(f"/c/{number}")
        self.is_stopped = False

    def describe(self) -> dict[str, str]:
        return {"store": self.location}

    def __enter__(self) -> FakeDevCluster:
        return self

    def __exit__(self, *error: object) -> None:
        self.is_stopped = True


@pytest.mark.parametrize(
    ("options", "made_with"),
    [
        ("", {"n": 3, "security": "tls", "first_port": 7000, "memory_bytes": None}),
        (
            "--nodes 5 --plain --port 8000 --memory 1G",
            {"n": 5, "security": "plain", "first_port": 8000, "memory_bytes": 1 << 30},
        ),
    ],
)
def test_dev_prints_address_and_exited_nodes(
    say: ScriptedCommands, monkeypatch: pytest.MonkeyPatch, options: str, made_with: dict[str, object]
) -> None:
    calls: list[Any] = []
    cluster = FakeDevCluster()
    monkeypatch.setattr(dev.LocalCluster, "create", recorded(calls, cluster))
    monkeypatch.setattr(dev, "find_free_ports", lambda n, preferred: 7000)
    monkeypatch.setattr(dev, "wait_until_settled", lambda cluster: None)
    handlers: list[Any] = []
    monkeypatch.setattr(dev.signal, "signal", recorded(handlers))
    looks = ResultSequence(None, None, KeyboardInterrupt())
    monkeypatch.setattr(dev.time, "sleep", looks)
    started, export, stop = say(f"dev {options}").splitlines()
    assert re.search(r"3 nodes .*/c\b", started)
    assert export == "  export BLOCKSTORE=tcp://127.0.0.1:7440 BLOCKSTORE_CREDENTIALS=/c/admin.pem"
    assert "Ctrl-C" in stop
    assert re.fullmatch(r"Node 2 .*/c/2/log.*\nNo space\.\nStopping.*\n", say.err)
    assert cluster.is_stopped
    (directory, n_nodes), others = calls.pop()
    assert {"n": n_nodes, **others} == {"n_machines": None, "master_keys": [], **made_with}
    assert not directory.exists()  # the directory was temporary
    assert [number for (number, _), _ in handlers] == [signal.SIGTERM, signal.SIGHUP]
    for (number, handler), _ in tuple(handlers):  # each acts like Ctrl-C
        with pytest.raises(KeyboardInterrupt):
            handler(number, None)


@pytest.mark.parametrize(
    ("options", "refused"),
    [
        ("", ""),
        ("--nodes 3 --port 7440", ""),
        ("--nodes 4", "/c .* 3 nodes.* --nodes"),
        ("--nodes 2", "/c .* 3 nodes.* --nodes"),
        ("--plain", "/c .* TLS.* --plain"),
        ("--machines 3", ""),
        ("--machines 2", "/c .* 3 machines.* --machines"),
        ("--port 7442", "/c .* 7440.* --port"),
    ],
)
def test_dev_restarts_existing_cluster_unchanged(
    say: ScriptedCommands, monkeypatch: pytest.MonkeyPatch, options: str, refused: str
) -> None:
    calls: list[Any] = []
    cluster: Any = FakeDevCluster()
    cluster.security, cluster.spawn = "tls", lambda: calls.append("spawn")
    cluster.wait_ready = lambda: calls.append("wait")
    monkeypatch.setattr(dev.LocalCluster, "exists", lambda directory: directory == Path("/c"))
    monkeypatch.setattr(dev.LocalCluster, "open", lambda directory: cluster)
    monkeypatch.setattr(dev, "_drop_removed_nodes", lambda cluster: calls.append("drop"))
    monkeypatch.setattr(dev, "wait_until_settled", lambda cluster: None)
    monkeypatch.setattr(dev.signal, "signal", lambda *_: None)
    monkeypatch.setattr(dev.time, "sleep", ResultSequence(KeyboardInterrupt()))
    printed = say(f"dev --dir /c {options}", code=64 if refused else 0)
    if refused:
        assert (printed, calls) == ("", [])
        assert re.match(refused, say.err)
        return
    assert re.match(r".*3 nodes .*/c\b", printed)
    assert calls == ["spawn", "drop", "wait"]  # A removed node is never ready.
    cluster.spawn = ResultSequence(AddressInUse("127.0.0.1:7440"))
    say("dev --dir /c", code=69)
    assert "export BLOCKSTORE=tcp://127.0.0.1:7440" in say.err


@pytest.mark.parametrize(("running", "seconds"), [(True, 50), (False, 0)], ids=["no leader", "exited"])
def test_dev_restart_reports_the_node_that_is_not_ready(say, monkeypatch, running, seconds):
    cluster: Any = FakeDevCluster()
    cluster.security, cluster.spawn = "tls", lambda: None
    cluster.wait_ready = ResultSequence(Unavailable("Node 2 is not ready."))
    cluster.nodes[1].running = running
    clock = SimpleNamespace(now=0)

    def connect(*_, **__):
        clock.now += 1
        raise Unavailable("No leader.")

    monkeypatch.setattr(dev.LocalCluster, "exists", lambda directory: True)
    monkeypatch.setattr(dev.LocalCluster, "open", lambda directory: cluster)
    monkeypatch.setattr(dev.blockstore, "connect", connect)
    monkeypatch.setattr(dev, "time", SimpleNamespace(monotonic=lambda: clock.now, sleep=lambda _: None))
    monkeypatch.setattr(dev.signal, "signal", lambda *_: None)

    say("dev --dir /c", code=75)

    assert "Node 2 is not ready." in say.err
    assert (clock.now, len(cluster.nodes), cluster.is_stopped) == (seconds, 3, True)


# --- general behavior


def test_version_is_printed(say: ScriptedCommands) -> None:
    assert say("--version").startswith("blockstore, version ")


def test_internal_error_prints_traceback(say: ScriptedCommands) -> None:
    say.to(ScriptedStore(buckets=ResultSequence(ZeroDivisionError("ours"))))
    say("ls", code=70)
    assert "Traceback" in say.err
    assert re.search(r"ZeroDivisionError: ours\n.* report .*\n$", say.err)


@pytest.mark.parametrize(
    ("shell", "line"), [("bash", "complete -"), ("zsh", "#compdef blockstore"), ("fish", "complete ")]
)
def test_a_completion_script_can_be_had_as_json(say: ScriptedCommands, shell: str, line: str) -> None:
    script = say(f"completion {shell}")
    assert line in script
    assert say.json(f"completion {shell}") == {"shell": shell, "script": script.removesuffix("\n")}


@pytest.mark.parametrize(
    ("typed", "found"), [("blockstore buc", "bucket"), ("blockstore bucket cr", "create")]
)
def test_the_shell_completes_commands(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], typed: str, found: str
) -> None:
    monkeypatch.setenv("_BLOCKSTORE_COMPLETE", "bash_complete")
    monkeypatch.setenv("COMP_WORDS", typed)
    monkeypatch.setenv("COMP_CWORD", str(typed.count(" ")))
    with pytest.raises(SystemExit):
        main.run([])
    assert capsys.readouterr().out == f"plain,{found}\n"


def test_unknown_command_may_get_several_suggestions(say: ScriptedCommands) -> None:
    for line, meant in (
        ("show", "`blockstore cluster show`"),
        ("rename", "`blockstore mv`"),
        ("create", ""),
        ("xyzzy", "See `blockstore --help`."),
    ):
        say(f"{line} --json", code=64)
        printed = json.loads(say.err)["next_step"]
        if line == "create":
            assert printed.count(" or ") == 2
            assert "`blockstore bucket create`" in printed
        elif line == "show":
            assert "`blockstore node show`" in printed
        else:
            assert meant in printed
    assert main.EXIT_USAGE == 64
