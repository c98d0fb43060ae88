"""Kill node setup before each system call that modifies the disk, and check that it can be retried.

    python -m tests.support.crash.setup_kills SCENARIO DIRECTORY [--at N] [--again M] [--first N] [--every M]

Each attempt runs in a fork of this single-threaded process and exits before the chosen call, as if by `kill
-9`. Setup is then retried, and every seventh retry is killed again at another point. Afterward the directory
must either hold a complete node, or hold no node and allow another retry.

Prints one line of JSON: the number of kill points, and a command that reproduces the first failure.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import sys
import traceback
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import patch

import blockstore
from blockstore.codec import credential
from blockstore.codec.files import raft_file
from blockstore.codec.files.control_record import ClusterRecord, NodeRecord
from blockstore.codec.files.superblock import NAME, decode_superblock
from blockstore.codec.join_credential import issue_join_credential, read_for_joining, write_join_credential
from blockstore.codec.messages import JoinNode, JoinResponse
from blockstore.consensus.raft_log import SNAPSHOT_NAMES, RaftLog
from blockstore.control.bootstrap import bootstrap_cluster
from blockstore.daemon.setup import setup
from blockstore.daemon.setup.embedded_recovery import rebuild_first_directory
from blockstore.daemon.setup.node_directory import NodeDirectory, NodeFile
from blockstore.errors import NotAStore
from blockstore.ids import DiskId, NodeId
from tests.support.disk_keys import write_key
from tests.support.simulator.disk import SimDisk

CALLS = (
    "open", "mkdir", "rename", "replace", "unlink", "rmdir",
    "fsync", "fdatasync", "posix_fallocate", "pwrite", "pwritev", "ftruncate",
)  # fmt: skip

KILLED = 9
KILL_AGAIN_EVERY = 7


class SetupScenario:
    """A setup procedure. The node goes in the subdirectory `node`, and a second disk in `disk`."""

    n_disks = 2
    n_formatted = 2

    def prepare(self, directory: Path) -> None:
        """Create the files that exist before the first attempt."""

    def make(self, directory: Path) -> None:
        raise NotImplementedError

    def check_images(self, directory: Path, facts: NodeFile) -> None:
        """Raise AssertionError if the completed node is wrong."""


class InitScenario(SetupScenario):
    def make(self, directory: Path) -> None:
        setup.init_cluster(
            directory / "node",
            name="lab",
            disks=[directory / "node" / "disk-1", directory / "disk"],
            credentials_out=directory / "admin.pem",
        )

    def check_images(self, directory: Path, facts: NodeFile) -> None:
        node = credential.read_bundle(str(directory / "node" / "node.pem"))
        admin = credential.read_bundle(str(directory / "admin.pem"))
        assert node.ca_certificate == admin.ca_certificate
        assert admin.authority


class EmbeddedScenario(SetupScenario):
    def make(self, directory: Path) -> None:
        setup.init_embedded([directory / "node", directory / "other"])


class EncryptedScenario(SetupScenario):
    """Every attempt has a data key of its own."""

    def make(self, directory: Path) -> None:
        setup.init_embedded([directory / "node", directory / "other"], [bytes(32)])

    def check_images(self, directory: Path, facts: NodeFile) -> None:
        def use() -> None:
            with blockstore.open(directory / "node", key=write_key(directory / "key", bytes(32))) as store:
                store.create_bucket("b").put("x", b"1")

        assert in_child(use) == 0


class RebuildScenario(SetupScenario):
    """Rebuilds the lost first directory of a store from the second."""

    n_formatted = 1  # the lost disk's replacement stays empty until the next open

    def prepare(self, directory: Path) -> None:
        template = directory.parent / "template"
        if not template.exists():

            def make_store() -> None:
                with blockstore.open([template / "node", template / "other"]) as store:
                    store.create_bucket("b").put("x", b"1")

            assert in_child(make_store) == 0
        shutil.copytree(template / "other", directory / "other")

    def make(self, directory: Path) -> None:
        rebuild_first_directory(NodeDirectory(directory / "node"), [directory / "node", directory / "other"])

    def check_images(self, directory: Path, facts: NodeFile) -> None:
        def read() -> None:
            with blockstore.open(directory / "node") as store:
                assert store.bucket("b").get("x") == b"1"

        assert in_child(read) == 0


class JoinScenario(SetupScenario):
    """Joins a fake cluster that records requests in a file, and whose response may be lost."""

    n_disks = n_formatted = 1

    def make(self, directory: Path) -> None:
        directory.mkdir(exist_ok=True)
        if not (directory / "admin.pem").exists():
            authority = credential.create_authority("lab")
            bundle = credential.issue(authority, "client", "admin", with_authority=True)
            credential.write_bundle(str(directory / "admin.pem"), bundle)

        async def join(_: object, __: object, request: JoinNode, *___: object) -> tuple[JoinResponse, bytes]:
            identity = [request.certificate.hex(), str(request.request), request.curve_public.hex()]
            with (directory / "asked").open("a") as asked:
                asked.write(json.dumps(identity) + "\n")
                asked.flush()
                os.fsync(asked.fileno())  # adds a kill point before the response
            return JoinResponse("a" * 16, NodeId(2), (DiskId(5),)), _snapshot()

        def listens(host: str, port: int) -> None: ...

        with patch.object(setup.joining, "join", join), patch.object(setup, "try_to_listen", listens):
            setup.join_cluster(
                directory / "node", store="tcp://10.0.0.1:7440", credentials=directory / "admin.pem"
            )

    def check_images(self, directory: Path, facts: NodeFile) -> None:
        assert (facts.cluster, facts.node) == ("a" * 16, 2)
        requests = set((directory / "asked").read_text().splitlines())
        assert len(requests) == 1, "a repeated join is another node's"


class RoleJoinScenario(JoinScenario):
    """Joins with a credential of role `join`, which includes the node's certificate."""

    def make(self, directory: Path) -> None:
        directory.mkdir(exist_ok=True)
        if not (directory / "admin.pem").exists():
            join_credential = issue_join_credential(credential.create_authority("lab"), "new")
            write_join_credential(str(directory / "admin.pem"), join_credential)
        super().make(directory)

    def check_images(self, directory: Path, facts: NodeFile) -> None:
        super().check_images(directory, facts)
        _, [signed] = read_for_joining(str(directory / "admin.pem"))
        assert credential.read_bundle(str(directory / "node" / "node.pem")) == signed


def _snapshot() -> bytes:
    """Return the Raft snapshot that a cluster member would send."""
    disk = SimDisk(Random(0))
    record = NodeRecord(NodeId(1), 0, "10.0.0.1", 7440, 7441, "", "", b"", ("a",), "")
    bootstrap_cluster(
        disk,
        cluster=ClusterRecord("a" * 16, "lab", 0.0, "tls", bytes(32)),
        node=record,
        disk_bytes=(1,),
        admin=None,
        rng=Random(0),
    )
    log = RaftLog(disk, Random(0))
    loaded = log.load()
    log.close()
    return raft_file.encode_snapshot(loaded.snapshot)


SCENARIOS: dict[str, SetupScenario] = {
    "init": InitScenario(),
    "embedded": EmbeddedScenario(),
    "encrypted": EncryptedScenario(),
    "remake": RebuildScenario(),
    "join": JoinScenario(),
    "role-join": RoleJoinScenario(),
}


def kill_before(number: int | None) -> None:
    """Make this process exit before its modifying system call with the given number.

    Syncs become no-ops, because writes survive a process crash anyway.
    """
    remaining = [number or 0]

    def counted(call: Callable[..., Any]) -> Callable[..., Any]:
        def instead(*arguments: Any, **keywords: Any) -> Any:
            reads_only = call is open_ and not arguments[1] & (os.O_CREAT | os.O_WRONLY | os.O_RDWR)
            if not reads_only:
                remaining[0] -= 1
                if remaining[0] == 0:
                    os._exit(KILLED)
            return call(*arguments, **keywords)

        return instead

    open_ = os.open
    for name in ("fsync", "fdatasync"):
        setattr(os, name, _sync_nothing)
    for name in CALLS:
        setattr(os, name, counted(getattr(os, name)))


def _sync_nothing(fd: int) -> None: ...


def in_child(work: Callable[[], None]) -> int:
    """Run `work` in a child process and return its exit code. An exception is printed and yields 1."""
    pid = os.fork()
    if pid == 0:
        try:
            work()
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def attempt(scenario: SetupScenario, directory: Path, kill_at: int | None) -> int:
    def work() -> None:
        kill_before(kill_at)
        scenario.make(directory)

    return in_child(work)


def check_node(scenario: SetupScenario, directory: Path) -> None:
    node = NodeDirectory(directory / "node")
    facts = node.read()
    assert len(facts.disks) == scenario.n_disks
    formatted = [disk for disk in facts.disks if (node.path / disk.directory / NAME).exists()]
    assert len(formatted) == scenario.n_formatted
    for disk in formatted:
        block = (node.path / disk.directory / NAME).read_bytes()
        superblock = decode_superblock(block, disk.directory)
        assert (superblock.disk, superblock.cluster) == (disk.disk, facts.cluster)
    assert any((node.control / name).exists() for name in SNAPSHOT_NAMES)
    left_over = [path.name for path in node.path.rglob("*") if path.name.endswith((".new", ".json.part"))]
    assert left_over == [], left_over
    assert [path.name for path in node.path.iterdir() if path.name.startswith(".")] == []
    scenario.check_images(directory, facts)


def try_point(scenario: SetupScenario, directory: Path, kill_at: int, again_at: int | None) -> bool:
    """Test one kill point. Return False if setup finished before reaching it."""
    directory.mkdir(parents=True)
    scenario.prepare(directory)
    code = attempt(scenario, directory, kill_at)
    assert code in (0, KILLED), "the first attempt failed by itself"
    if again_at is not None and not NodeDirectory(directory / "node").exists():
        assert attempt(scenario, directory, again_at) in (0, KILLED), "repeating it failed"
    node = NodeDirectory(directory / "node")
    if not node.exists():
        try:
            node.read()
        except NotAStore:
            pass
        else:
            raise AssertionError("half a node is taken for a whole one")
        assert attempt(scenario, directory, None) == 0, "it cannot be repeated"
    check_node(scenario, directory)
    return code == KILLED


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.support.crash.setup_kills")
    parser.add_argument("scenario", choices=tuple(SCENARIOS))
    parser.add_argument("directory", type=Path)
    parser.add_argument("--at", type=int, help="only this point")
    parser.add_argument("--again", type=int, help="and then this one")
    parser.add_argument("--first", type=int, default=1, help="point to begin with")
    parser.add_argument("--every", type=int, default=1, help="of how many one is tried")
    options = parser.parse_args()
    scenario = SCENARIOS[options.scenario]
    rng = Random(0)
    n = 0
    failure = ""
    while not failure:
        kill_at = options.at or options.first + n * options.every
        again_at = options.again or (rng.randrange(1, 30) if kill_at % KILL_AGAIN_EVERY == 0 else None)
        try:
            if not try_point(scenario, options.directory / str(kill_at), kill_at, again_at):
                break
        except Exception as error:
            replay = f"python -m tests.support.crash.setup_kills {options.scenario} DIR"
            again = "" if again_at is None else f" --again {again_at}"
            failure = f"{error!r}: {replay} --at {kill_at}{again}"
        n += 1
        if options.at:
            break
    print(json.dumps({"points": n, "failure": failure}))
    return bool(failure)


if __name__ == "__main__":
    sys.exit(main())
