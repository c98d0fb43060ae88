"""An earlier release copies, reads and overwrites spans that the current one has merged or split."""

import json
import subprocess
import sys
from contextlib import ExitStack
from hashlib import sha256

import pytest

import blockstore
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.ids import MiB
from blockstore.models import span_advice
from tests.support import early_merges
from tests.support.backup.fixtures import SECRET
from tests.support.early_merges import BLOCK, CASES, NAME, PATH, MergedVolume
from tests.support.paths import ROOT
from tests.support.processes.release import CURRENT_SOURCE, released
from tests.support.processes.released_scripts import CREATE_SINGLE_NODE, RUN_COMMANDS
from tests.support.waiting import LIMIT_SECONDS

CLIENT_COMMIT = "69d78c8f"
"""The last release that does not know the owner's advice about spans."""
NODE_COMMIT = "f5adc197"

RUN_SCRIPTS = """
import json, sys
for line in sys.stdin:
    sys.argv = json.loads(line)
    exec(sys.argv[0], {})
    sys.stdout.flush()
"""
"""Reads scripts with their arguments. Each must print one line."""

READ_AND_OVERWRITE = """
import hashlib, json, sys, blockstore
location, credentials, kind, name, path, writes = sys.argv[1:]
with blockstore.connect(location, credentials=credentials) as store:
    if kind == "device":
        device = store.block_device(name, writable=True)
        read, write = lambda: device.read(0, device.size), device.write
    else:
        tree = store.file_tree(name)
        read = tree.path(path).read_bytes
        def write(start, data):
            with tree.open(path, "r+b") as file:
                file.seek(start)
                file.write(data)
    before = read()
    for start, length, byte in writes:
        write(start, bytes([byte]) * length)
    print(json.dumps([hashlib.sha256(data).hexdigest() for data in (before, read())]))
"""
"""Prints the digests of the content before and after the writes."""


@pytest.fixture
def run_released():
    """Return a function that runs a script under the release. All calls share a process to save imports."""
    command = [
        *released(CLIENT_COMMIT),
        f"BLOCKSTORE_BACKUP_PASSPHRASE={SECRET}",
        sys.executable,
        "-c",
        RUN_SCRIPTS,
    ]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

        def run(script, *arguments):
            print(json.dumps([script, *arguments], default=str), file=process.stdin, flush=True)
            printed = process.stdout.readline()
            assert printed, "The released script failed. See its standard error."
            return json.loads(printed)

        yield run


@pytest.fixture
def start_site(tmp_path, monkeypatch):
    """Return a function that starts a site of one node. A current one takes its advice from a file."""
    monkeypatch.setattr(span_advice, "ADVICE_SECONDS", 0)

    def start(name, *, is_released):
        prefix = released(NODE_COMMIT) if is_released else CURRENT_SOURCE
        subprocess.run([*prefix, sys.executable, "-c", CREATE_SINGLE_NODE, tmp_path / name], check=True)
        cluster = LocalCluster.open(tmp_path / name)
        [node] = cluster.nodes
        advised = ("env", "-C", str(ROOT), sys.executable, "-m", early_merges.__name__, f"{tmp_path}/advice")
        node.wrapper = prefix if is_released else advised
        stack.callback(node.kill)
        node.start(LIMIT_SECONDS)
        store = stack.enter_context(blockstore.connect(cluster.location, credentials=cluster.credentials))
        store.create_credential("peer", "mirror", tmp_path / f"{name}.pem")
        return cluster, store

    with ExitStack() as stack:
        yield start


@pytest.mark.parametrize(("kind", "advice"), CASES)
def test_released_copies_match_their_snapshots(tmp_path, run_released, start_site, kind, advice):
    new_cluster, new = start_site("new", is_released=False)
    old_cluster, old = start_site("old", is_released=True)
    repository, versions = str(tmp_path / "repository"), {}

    def run(cluster, *commands):
        options = ["--store", cluster.location, "--credentials", str(cluster.credentials)]
        return run_released(RUN_COMMANDS, json.dumps([[*options, *line] for line in commands]))

    def copy(snapshot):
        if not versions:
            old.add_mirror(NAME, peer="new", every=3600)
        run(old_cluster, ["mirror", "sync", NAME])
        source.check(old, NAME, source.content)
        [[backup]] = run(new_cluster, ["backup", "run", repository, NAME])
        versions[snapshot] = backup["version"]

    def read_and_overwrite():
        before = sha256(source.content).hexdigest()
        writes = [(9 * BLOCK + 512, BLOCK, 1), (20 * BLOCK, 3 * BLOCK, 0), (source.size - 1024, 1024, 2)]
        writes += [(MiB - 512, BLOCK, 3), (MiB, MiB, 4)]
        for start, length, byte in writes:
            source.content[start : start + length] = bytes([byte]) * length
        target = (new_cluster.location, new_cluster.credentials, kind, NAME, PATH)
        digests = run_released(READ_AND_OVERWRITE, *target, writes)
        assert digests == [before, sha256(source.content).hexdigest()]
        source.check(new, NAME, source.content)
        if kind == "device":
            source.volume = new.block_device(NAME, writable=True)

    source = MergedVolume(new, kind, tmp_path / "advice")
    old.add_peer("new", new_cluster.location, credentials=tmp_path / "new.pem")
    run(new_cluster, ["backup", "init", repository])
    source.run_history(advice, copy, read_and_overwrite)
    restore = ["backup", "restore", repository, f"{NAME}:"]
    run(new_cluster, *([*restore, f"{name}:", "--at", version] for name, version in versions.items()))
    for name, expected in source.snapshots.items():
        source.check(old, NAME, expected, name)
        source.check(new, name, expected)
