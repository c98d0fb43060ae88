"""Encrypted nodes: the smoke tests of each interface, recovery, and the conversion of a running cluster."""

import re
import shutil
import subprocess
import sys
import threading
from contextlib import closing

import pytest
from botocore.exceptions import ClientError

import blockstore
from blockstore.chunk.short_circuit import READS_BEFORE_LOCATE
from blockstore.config import DISK_KEY_FILE_VARIABLE
from blockstore.daemon.local_cluster import LocalCluster, LocalNode, find_free_ports
from blockstore.daemon.setup.master_key import MasterKeySource
from blockstore.daemon.setup.node_directory import NodeDirectory
from blockstore_cli.dev import wait_until_settled
from tests.integration.processes.test_mirror_job import berlin, expect_copy
from tests.smoke.test_cluster import (
    store,
    test_asyncio_api_writes_concurrently,
    test_backup_is_restored,
    test_blocking_bucket_copies_directories,
    test_bucket_tree_and_device_survive_kill_and_restart,
    test_commands_copy_snapshot_and_restore,
    test_s3_gateway_process_shares_objects_with_the_api,
)
from tests.support.command_line import command
from tests.support.disk_keys import MARKER, find_marker, marked_value, read_stamps, write_key
from tests.support.mounts.fixtures import mount, namespace
from tests.support.paths import ROOT
from tests.support.processes import teams
from tests.support.processes.fixtures import configured
from tests.support.processes.release import released
from tests.support.s3 import harness
from tests.support.waiting import LIMIT_SECONDS, wait_until

__all__ = [
    "berlin", "command", "configured", "mount", "namespace", "store",
    "test_asyncio_api_writes_concurrently", "test_backup_is_restored",
    "test_blocking_bucket_copies_directories", "test_bucket_tree_and_device_survive_kill_and_restart",
    "test_commands_copy_snapshot_and_restore", "test_s3_gateway_process_shares_objects_with_the_api",
]  # fmt: skip

pytestmark = pytest.mark.usefixtures("configured")

POLICIES = {f"{MARKER}-replicated": "replicated(3)", f"{MARKER}-coded": "ec(2,1)"}
OBJECTS = {f"{MARKER}/{size}": marked_value(size, size) for size in (17, 4096, 131_073, 3_000_001)}


@pytest.fixture(scope="module")
def keys(tmp_path_factory):
    folder = tmp_path_factory.mktemp("keys")
    return {name: write_key(folder / f"{name}.key") for name in ("master", "recovery", "wrong")}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, keys):
    """Three encrypted nodes. No client has their key, and their files are searched after the last test."""
    masters = [MasterKeySource(str(keys[name])).read() for name in ("master", "recovery")]
    with pytest.MonkeyPatch.context() as environment:
        environment.setenv(DISK_KEY_FILE_VARIABLE, str(keys["master"]))
        running = LocalCluster.create(tmp_path_factory.mktemp("cluster") / "lab", 3, master_keys=masters)
    with running:
        for node in running.nodes:
            node.wrapper = ("env", f"{DISK_KEY_FILE_VARIABLE}={keys['master']}")
        wait_until_settled(running)
        with teams.connect(running) as connected:
            fill(connected)
        yield running
    for marker in (MARKER, "photos", "directories"):
        assert not find_marker(*(node.directory for node in running.nodes), marker=marker)


def fill(store):
    for name, policy in POLICIES.items():
        bucket = store.create_bucket(name, policy=policy)
        for key, value in OBJECTS.items():
            bucket.put(key, value, metadata={"note": MARKER})
        bucket.snapshot(MARKER)
    store.create_access_key(MARKER, "write", secret=f"{MARKER}-secret")


def verify(location):
    with teams.connect(location) as store:
        for name in POLICIES:
            for key, value in OBJECTS.items():
                assert store.bucket(name).get(key, timeout=LIMIT_SECONDS) == value
                assert store.bucket(name).at(MARKER).get(key, start=7, timeout=LIMIT_SECONDS) == value[7:]


def test_local_reads_decrypt_without_the_nodes(cluster, store):
    content = marked_value(1, 1 << 20)
    device = store.create_block_device("local", 16 << 20, policy="replicated(3)")
    device.write(0, content)
    snapshot = device.snapshot("then")
    for _ in range(4 * READS_BEFORE_LOCATE):
        assert snapshot.read(0, len(content)) == content
    for node in cluster.nodes:
        node.freeze()
    try:
        for offset in range(1, len(content) - 5000, 12_345):
            assert snapshot.read(offset, 5000, timeout=LIMIT_SECONDS) == content[offset : offset + 5000]
    finally:
        for node in cluster.nodes:
            node.thaw()


def test_previous_release_reads_through_the_nodes(cluster):
    name, key = next(iter(POLICIES)), max(OBJECTS, key=lambda key: len(OBJECTS[key]))
    program = f"""
import sys, blockstore
with blockstore.connect() as store:
    snapshot = store.bucket({name!r}).at({MARKER!r})
    for start in range(0, 2_000_000, 100_000):
        sys.stdout.buffer.write(snapshot.get({key!r}, start=start, end=start + 100_000))
"""
    output = subprocess.check_output([*released("f5adc197"), sys.executable, "-c", program])
    assert output == OBJECTS[key][:2_000_000]


def test_scope_mount_and_mirror(cluster, store, mount, berlin, tmp_path):
    store.create_file_tree("mounted")
    directory = mount(cluster.location, "mounted").directory
    (directory / MARKER).write_bytes(content := marked_value(2, 2_000_000))
    assert store.file_tree("mounted").read(MARKER) == (directory / MARKER).read_bytes() == content
    own, foreign = POLICIES
    store.create_credential("team", "read", tmp_path / "team.pem", volumes=[own])
    with teams.connect(cluster, tmp_path / "team.pem") as scoped:
        assert all(scoped.bucket(own).get(key) == value for key, value in OBJECTS.items())
        assert teams.is_refused(
            lambda: scoped.bucket(foreign), (blockstore.PermissionDenied, blockstore.NotFound)
        )
    _, address = berlin
    with blockstore.connect(address, credentials=tmp_path / "berlin" / "admin.pem") as site:
        source = site.create_bucket("mirrored")
        store.add_peer("berlin", address, credentials=tmp_path / "munich.pem")
        store.add_mirror("mirrored", peer="berlin", every=1)
        expect_copy(source, store.bucket("mirrored"), MARKER)


def test_doctor_and_gateway_report_encryption(cluster, store, command):
    findings = command.run("doctor", "--json").json()["findings"]
    (finding,) = [finding["what"] for finding in findings if finding["check"] == "encryption"]
    assert re.match("Encrypted.*node 1.*node 2.*node 3", finding)
    key, port, name = store.create_access_key("sse", "write"), find_free_ports(1), next(iter(POLICIES))
    serve = [
        sys.executable,
        "-m",
        "blockstore_cli.main",
        "s3",
        "serve",
        "--listen",
        f"127.0.0.1:{port}",
        "--json",
    ]
    with subprocess.Popen(serve, stdout=subprocess.PIPE) as gateway, closing(harness.client(port, key)) as s3:
        try:
            gateway.stdout.readline()
            assert s3.put_object(Bucket=name, Key="a")["ServerSideEncryption"] == "AES256"
            s3.put_object(Bucket=name, Key="b", ServerSideEncryption="AES256")

            def is_refused():
                try:
                    s3.put_object(Bucket=name, Key="c", ServerSideEncryption="AES256")
                except ClientError as error:
                    return error.response["Error"]["Code"] == "NotImplemented"
                return False

            join = [
                "cluster",
                "join",
                cluster.directory / "plain",
                "--listen",
                f"127.0.0.1:{find_free_ports(1)}",
            ]
            assert "--encrypt" in command(*join, code=64).err
            assert not (cluster.directory / "plain").exists()
            number = command(*join, "--allow-unencrypted", "--json").json()["node"]
            wait_until(is_refused)
            assert "ServerSideEncryption" not in s3.head_object(Bucket=name, Key="a")
        finally:
            gateway.terminate()
    command("node", "remove", number, "--wait", "--yes")


@pytest.mark.parametrize("key", ["", "wrong"])
def test_bad_key_changes_nothing(cluster, keys, command, monkeypatch, key):
    node = cluster.nodes[2]
    node.stop()
    before = read_stamps(node.directory)
    monkeypatch.setenv(DISK_KEY_FILE_VARIABLE, str(keys.get(key, "")))
    try:
        for line in ("node start", "node rejoin", "node discard-damaged --yes", "cluster recover --yes"):
            assert "is encrypted" in command(*line.split(), node.directory, code=77).err
        command("cluster", "readdress", node.directory, "3=127.0.0.1:9", code=77)
        command("dev", "--dir", cluster.directory, code=77)
        assert read_stamps(node.directory) == before
    finally:
        node.start()


def test_lost_control_is_restored_from_the_copy_of_another_node(cluster, command):
    donor, node = cluster.nodes[0], cluster.nodes[2]
    node.stop()
    shutil.rmtree(node.directory / "control")
    shutil.copy(donor.directory / "disk-1" / "control-copy", node.directory / "disk-1")
    node.start()
    cluster.nodes[1].stop()
    cluster.nodes[1].start()
    verify(cluster)


def test_cluster_is_recovered_with_the_recovery_key(cluster, keys, command, monkeypatch):
    cluster.stop()
    directories = [node.directory for node in cluster.nodes]
    monkeypatch.setenv(DISK_KEY_FILE_VARIABLE, str(keys["master"]))
    command("disk-key", "change", directories[2], keys["wrong"])
    for directory in directories:
        shutil.rmtree(directory / "control")
    command("cluster", "recover", *directories, "--yes", code=77)
    monkeypatch.setenv(DISK_KEY_FILE_VARIABLE, str(keys["recovery"]))
    command("cluster", "recover", *directories, "--yes")
    command("disk-key", "change", directories[2], keys["master"])
    cluster.start()
    verify(cluster)


def test_cluster_is_recovered_from_sealed_reports(cluster, keys, command, monkeypatch, tmp_path):
    cluster.stop()
    first, *others = [node.directory for node in cluster.nodes]
    monkeypatch.setenv(DISK_KEY_FILE_VARIABLE, str(keys["master"]))
    command("disk-key", "change", others[1], keys["wrong"])
    for directory in (first, *others):
        shutil.rmtree(directory / "control")
    options = []
    for directory, key in zip(others, ("master", "wrong"), strict=True):
        monkeypatch.setenv(DISK_KEY_FILE_VARIABLE, str(keys[key]))
        command("cluster", "recover", directory, "--collect", tmp_path / f"{key}.found")
        options += ["--from", tmp_path / f"{key}.found"]
    command("disk-key", "change", others[1], keys["master"])
    assert not find_marker(tmp_path, marker=MARKER)

    monkeypatch.setenv(DISK_KEY_FILE_VARIABLE, str(keys["master"]))
    assert "recovery key" in command("cluster", "recover", first, *options, code=77).err
    assert not (first / "control").exists()
    monkeypatch.setenv(DISK_KEY_FILE_VARIABLE, str(keys["recovery"]))
    command("cluster", "recover", first, *options, "--yes")
    cluster.start()
    verify(cluster)


def test_guide_converts_a_running_cluster(keys, command, tmp_path, monkeypatch):
    section = (ROOT / "docs/operating/encryption.md").read_text().partition("### Converting")[2]
    join, start, remove = re.findall(r"^blockstore (.*?)(?: &)?$", section, re.MULTILINE)[:3]
    assert start.startswith("node start")
    monkeypatch.chdir(keys["recovery"].parent)
    with LocalCluster.create(tmp_path / "old", 3) as lab:
        wait_until_settled(lab)
        old, written, is_done = list(lab.nodes), [], threading.Event()
        monkeypatch.setenv("BLOCKSTORE_CREDENTIALS", str(lab.credentials))
        monkeypatch.setenv(DISK_KEY_FILE_VARIABLE, str(keys["master"]))
        with teams.connect(lab) as store:
            fill(store)
            bucket = store.create_bucket("busy")

            def write():
                while not is_done.wait(0.2):
                    written.append(bucket.put(str(len(written)), MARKER.encode(), timeout=LIMIT_SECONDS))

            (writer := threading.Thread(target=write)).start()
            try:
                for node in old:
                    directory, address = tmp_path / f"new-{node.node}", f"127.0.0.1:{find_free_ports(1)}"
                    monkeypatch.setenv("BLOCKSTORE", lab.location)
                    line = join.replace("/srv/node-4", str(directory)).replace("10.0.0.4:7440", address)
                    command(*line.split(), "--machine", f"machine-{node.node}", "--zone", f"zone-{node.node}")
                    lab.nodes.append(LocalNode(NodeDirectory(directory).read().node, directory, address))
                    lab.nodes[-1].start()
                    wait_until(lambda: all(member.live for member in store.status().nodes))
                    command(*remove.replace(" 1 ", f" {node.node} ").split())
                    node.stop()
                    lab.nodes.remove(node)
                assert writer.is_alive()
            finally:
                is_done.set()
                writer.join()
            assert [bucket.get(str(n)) for n in range(len(written))] == [MARKER.encode()] * len(written)
        verify(lab)
    assert {path.parent.name for path in find_marker(old[0].directory)} >= {"raft"}
    assert not find_marker(*(node.directory for node in lab.nodes))
