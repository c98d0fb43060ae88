"""CLI commands on a real cluster."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest

import blockstore
from blockstore.admin.encryption_check import check_encryption
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.mirroring import control_requests
from blockstore.runtime.machine.encryption import read_encryption
from blockstore.runtime.machine.file_system_id import read_file_system_id
from tests.support.command_line import CommandOutput, CommandRunner, command, mentions
from tests.support.paths import ROOT
from tests.support.waiting import wait_for

__all__ = ["command"]

pytestmark = pytest.mark.usefixtures("configured")


def test_bucket_lifecycle(command: CommandRunner) -> None:
    assert command("bucket", "create", "b1", "--policy", "replicated(3)", "--json").json() == {
        "name": "b1",
        "policy": "replicated(3,domain=zone)",
    }
    assert {"name": "b1", "policy": "replicated(3,domain=zone)", "clone_of": ""} in command(
        "bucket", "list", "--json"
    ).json()["buckets"]
    shown = command("bucket", "show", "b1", "--json").json()
    assert (shown["name"], shown["policy"], shown["snapshots"]) == ("b1", "replicated(3,domain=zone)", [])
    assert "bucket 'b1'" in command("bucket", "create", "b1", code=73).err
    command("bucket", "create", "b1", "--policy", "replicated(3)", "--exist-ok")
    refused = command("bucket", "delete", "b1", code=64)
    assert "--yes" in refused.err
    assert command("bucket", "delete", "b1", "--yes", "--json").json() == {"deleted": "b1"}
    assert "bucket 'b1'" in command("ls", "b1", code=66).err


def test_status_reports_data_health_first(command: CommandRunner) -> None:
    output = command.wait_until_healthy()
    assert "data" in output.out.splitlines()[0]
    status = command.wait_until_healthy("--json").json()
    assert (status["severity"], len(status["nodes"])) == (0, 3)
    assert all(node["live"] for node in status["nodes"])
    assert sum(node["leader"] for node in status["nodes"]) == 1
    assert len(command("node", "list", "--json").json()["nodes"]) == 3
    assert command("node", "show", "2", "--json").json()["id"] == 2
    assert "node 9" in command("node", "show", "9", code=66).err
    assert command("cluster", "events", "--json").lines()


def test_node_move_sets_zone_and_pause_requires_drain(command: CommandRunner) -> None:
    command("node", "move", "2", "--zone", "hall-1/rack-7")
    assert command("node", "show", "2", "--json").json()["zone"] == ["hall-1", "rack-7"]
    assert "no zone" in command("node", "move", "2", "--zone", "").out
    assert "room/rack/host" in command("node", "move", "2", "--zone", "a b", code=64).err
    assert "drained" in command("node", "pause", "2", code=64).err


def test_durability_explain_lists_fragments(command: CommandRunner) -> None:
    command("bucket", "create", "explained", "--policy", "replicated(3)")
    command("put", __file__, "explained:a")
    # The put returns before the third copy is written.
    output = wait_for(
        lambda: command("durability", "explain", "explained:a").out, lambda text: text.count(": healthy") == 3
    )
    assert mentions(output.lower(), "replicated(3)", "2", "all")

    def explain_by_name_and_id() -> tuple[object, object]:
        chunk = command("durability", "explain", "explained:a", "--json").json()["chunks"][0]
        return [chunk], command("durability", "explain", chunk["chunk"], "--json").json()["chunks"]

    wait_for(explain_by_name_and_id, lambda answers: answers[0] == answers[1])
    assert command("durability", "explain", "explained", "--json").json()["chunks"] == []
    for nothing in ("explained:b", "explaine", "999.1.1"):
        assert command("durability", "explain", nothing, code=66).err.startswith("There is no ")


def test_set_policy_converts_existing_data(command: CommandRunner) -> None:
    command("bucket", "create", "pol1", "--policy", "replicated(2)")
    command("put", __file__, "pol1:x")
    assert "replicated(3" in command("bucket", "set-policy", "pol1", "replicated(3)").out
    shown = command("bucket", "show", "pol1", "--json").json()
    assert (shown["policy"][:12], shown["bytes_of_former_policy"]) == ("replicated(3", 0)
    command("bucket", "set-policy", "pol1", code=64)
    assert "no damage" in command("cluster", "scrub", "--wait").out


def test_health_check_can_be_muted(command: CommandRunner) -> None:
    command("bucket", "create", "once1", "--policy", "replicated(1)")
    command.wait_until_healthy()  # The bucket's owner was only just assigned.
    muted = command("cluster", "mute", "kept-once", "--of", "replicated(1)", "--for", "2h", "--json").json()
    assert (muted["code"], muted["of"]) == ("kept-once", "replicated(1)")
    facts = {fact["code"]: fact for fact in command.wait_until_healthy("--json").json()["facts"]}
    assert facts["kept-once"]["muted_by"] == "admin"
    assert "[kept-once replicated(1); muted until " in command.wait_until_healthy().out
    command("cluster", "unmute", "kept-once")
    assert "muted" not in command.wait_until_healthy().out
    command("cluster", "mute", "kept-once", "--for", "2", code=64)
    command("cluster", "unmute", "kept-once", code=66)
    command("bucket", "delete", "once1", "--yes")


def test_upgrade_check_reports_complete_for_uniform_cluster(command: CommandRunner) -> None:
    def check(*options: str) -> CommandOutput:
        """Return the first answer without an obstacle, such as a late heartbeat."""
        return wait_for(
            lambda: command.run("cluster", "upgrade-check", *options), lambda output: output.code == 0
        )

    assert re.fullmatch(r"All 3 nodes run [0-9.]+ .*complete.*\n", check().out)
    assert check("--json").json()["next"] == 0


def scrape_as_table(nodes: list[dict]) -> set[str]:
    """Return the metrics of the nodes as rows of the reference table."""
    kinds, meanings, labels = dict[str, str](), dict[str, str](), dict[str, str]()
    for node in nodes:
        with urlopen(f"http://{node['metrics']}/metrics") as response:
            lines = response.read().decode().splitlines()
        for line in lines:
            name = re.split("[ {]", line.removeprefix("# HELP ").removeprefix("# TYPE "))[0]
            if line.startswith("# HELP "):
                meanings[name] = line.split(" ", 3)[3]
            elif line.startswith("# TYPE "):
                kinds[name] = line.split(" ", 3)[3]
            else:
                first, *others = re.findall(r'(\w+)="', line)
                assert (first, f'node="{node["id"]}"' in line) == ("node", True)
                labels[name] = ", ".join(others) or "—"
                float(line.rpartition(" ")[2])
    return {f"| `{name}` | {kinds[name]} | {labels[name]} | {meanings[name]} |" for name in meanings}


async def add_failing_mirror(store, name: str) -> None:
    """Pair a bucket with a missing volume of its own cluster."""
    cluster = store._cluster
    await control_requests.add_peer(cluster, "self", (await store.status()).nodes[0].address, b"", 30)
    await control_requests.add_mirror(store._session(name, "bucket"), "self", "missing", 30)


def test_scraped_metrics_match_documentation(command: CommandRunner) -> None:
    command("bucket", "create", "once2", "--policy", "replicated(1)")  # This triggers a health check.
    command("put", __file__, "once2:x")
    command("bucket", "set-quota", "once2", "--bytes", "1G", "--objects", "100")
    command("subscription", "create", "once2", "s")
    with blockstore.connect() as store:
        store._bridge.run(lambda opened: add_failing_mirror(opened, "once2"))
        store._note_backup_run("/backups", "", 1, "succeeded", "")
    nodes = wait_for(
        lambda: command("node", "list", "--json").json()["nodes"],
        lambda nodes: all(node["metrics"] for node in nodes),
    )
    page = ROOT / "docs" / "reference" / "metrics.md"
    documented = set(re.findall(r"^\| `.*\|$", page.read_text(), re.MULTILINE))

    def find_missing() -> set[str]:
        scraped = scrape_as_table(nodes)
        assert scraped <= documented, page
        return documented - scraped

    wait_for(find_missing, lambda missing: not missing)  # Some metrics need a leader or a serving owner.
    with pytest.raises(HTTPError, match="404") as refusal:
        urlopen(f"http://{nodes[0]['metrics']}/")
    refusal.value.close()
    with urlopen(Request(f"http://{nodes[0]['metrics']}/healthz", method="HEAD")) as response:
        assert (response.status, response.read()) == (200, b"")
    command("bucket", "delete", "once2", "--yes")


def test_status_warns_while_a_quota_is_nearly_used(command: CommandRunner) -> None:
    def fetch_subjects() -> set[str]:
        facts = command.run("cluster", "status", "--json").json()["facts"]
        return {fact["of"] for fact in facts if fact["code"] == "quota-near"}

    names = {"near1", "near2", "near3"}  # Some owners are not the leader.
    for name in names:
        command("bucket", "create", name)
        command("put", __file__, f"{name}:x")
        command("bucket", "set-quota", name, "--objects", "1")
    wait_for(fetch_subjects, lambda subjects: subjects == names)
    for name in names:
        command("bucket", "set-quota", name, "--objects", "2")
    wait_for(fetch_subjects, lambda subjects: not subjects)
    for name in names:
        command("bucket", "delete", name, "--yes")


def test_doctor_passes_on_healthy_cluster(command: CommandRunner) -> None:
    def passes(output: CommandOutput) -> bool:
        report = output.json()
        assert report["severity"] == output.code
        verdicts = {finding["check"]: finding["verdict"] for finding in report["findings"]}
        # The other checks depend on the test machine.
        return all(verdicts.get(check) == "ok" for check in ("credentials", "data", "clocks", "releases"))

    wait_for(lambda: command.run("doctor", "--json"), passes)


def test_doctor_reports_encryption_of_remote_disks(command: CommandRunner, tmp_path: Path) -> None:
    """The cluster's disks are on the same file system as `tmp_path`."""
    (expected,) = check_encryption({"": read_encryption(read_file_system_id(tmp_path))})

    def fetch_messages() -> list[str]:
        findings = command.run("doctor", "--json").json()["findings"]
        return [finding["what"] for finding in findings if finding["check"] == "encryption"]

    (message,) = wait_for(fetch_messages, lambda messages: "of node 1" in "".join(messages))
    assert message.startswith(expected.what.removesuffix("."))


def test_status_of_unreachable_cluster_exits_with_2(
    command: CommandRunner, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("blockstore_cli.cluster.commands.STATUS_SECONDS", 1.0)
    output = command("cluster", "status", "--store", "tcp://127.0.0.1:9", "--json", code=2)
    assert output.json()["severity"] == 2


def test_read_role_cannot_write(command: CommandRunner, configured: LocalCluster, tmp_path: Path) -> None:
    command("bucket", "create", "c1")
    command("put", __file__, "c1:x")
    created = command(
        "credential", "create", "reader", "--role", "read", "--out", tmp_path / "r.pem", "--json"
    ).json()
    assert (created["name"], created["role"]) == ("reader", "read")
    assert (tmp_path / "r.pem").stat().st_mode & 0o077 == 0
    reader_options = ("--credentials", tmp_path / "r.pem")
    assert command("ls", "c1", *reader_options).out == "x\n"
    command("put", __file__, "c1:y", *reader_options, code=77)
    command("bucket", "create", "c2", *reader_options, code=77)
    command("credential", "revoke", "reader", code=64)
    command("credential", "revoke", "reader", "--yes")
    command("ls", "c1", *reader_options, code=77)
    listed = command("credential", "list", "--json").json()["credentials"]
    assert [entry["revoked"] for entry in listed if entry["name"] == "reader"] == [True]


def test_ctrl_c_interrupts_follow_cleanly() -> None:
    following = [sys.executable, "-m", "blockstore_cli.main", "cluster", "events", "--follow"]
    with subprocess.Popen(following, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        assert process.stdout.readline()  # The command has started.
        process.send_signal(signal.SIGINT)
        _, output = process.communicate(timeout=30)
    assert (process.returncode, output.strip()) == (130, "Interrupted.")


def test_closed_stdout_pipe_prints_no_error() -> None:
    reading, writing = os.pipe()
    os.close(reading)
    listing = [sys.executable, "-m", "blockstore_cli.main", "node", "list"]
    with os.fdopen(writing, "wb") as pipe:
        result = subprocess.run(
            listing, stdout=pipe, stderr=subprocess.PIPE, text=True, timeout=30, check=False
        )
    assert result.returncode != 0
    assert result.stderr == ""
