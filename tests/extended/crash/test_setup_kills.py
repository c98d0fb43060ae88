"""Setting up a node is killed at a fixed share of its system calls, and must be repeatable.

`python -m tests.support.crash.setup_kills` tries all calls."""

from __future__ import annotations

import json
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

import blockstore
from blockstore.daemon.setup import setup
from blockstore.daemon.setup.node_directory import NodeDirectory
from blockstore.daemon.setup.pending_node import PendingNode
from blockstore.errors import AlreadyExists, NotAStore, StoreLocked
from tests.support.crash.setup_kills import SCENARIOS
from tests.support.seeds import FIRST_SEED

EVERY = 16
POINTS_MIN = 3


@pytest.mark.timeout(900)
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_killed_setup_can_be_repeated(scenario: str, tmp_path: Path) -> None:
    drawn = ("--first", str(1 + FIRST_SEED % EVERY), "--every", str(EVERY))
    command = [sys.executable, "-m", "tests.support.crash.setup_kills", scenario, str(tmp_path), *drawn]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.stdout, result.stderr
    outcome = json.loads(result.stdout)
    print(f"{scenario}: {outcome['points']} points")
    assert outcome["failure"] == "", result.stderr
    assert outcome["points"] >= POINTS_MIN


def test_next_open_completes_an_interrupted_setup(tmp_path: Path) -> None:
    directory = tmp_path / "store"
    _interrupt(directory)
    assert not NodeDirectory(directory).exists()
    with blockstore.open(directory) as store:
        store.create_bucket("b").put("name", b"value")
    with blockstore.open(directory) as store:
        assert store.bucket("b").get("name") == b"value"


def _interrupt(directory: Path, *disks: Path) -> None:
    with suppress(KeyboardInterrupt), PendingNode(directory, disks) as pending:
        pending.keep()
        (pending.disks[0] / "fences-0.new").write_bytes(b"half")
        raise KeyboardInterrupt


def test_disk_with_foreign_files_is_left_alone(tmp_path: Path) -> None:
    directory = tmp_path / "store"
    _interrupt(directory)
    (directory / "disk-1" / "precious").write_text("x")
    with pytest.raises(NotAStore, match="not empty"):
        setup.init_embedded([directory])
    assert (directory / "disk-1" / "precious").read_text() == "x"


def test_a_disk_that_another_setup_formatted_is_left_alone(tmp_path: Path) -> None:
    directory, disk = tmp_path / "a", tmp_path / "disk"
    _interrupt(directory, disk)
    (disk / "fences-0.new").unlink()
    setup.init_cluster(tmp_path / "b", name="b", disks=[disk], security="plain")
    superblock = (disk / "superblock").read_bytes()
    with pytest.raises(AlreadyExists):
        setup.init_cluster(directory, name="a", disks=[disk], security="plain")
    assert (disk / "superblock").read_bytes() == superblock


def test_concurrent_setup_in_one_directory_is_refused(tmp_path: Path) -> None:
    with PendingNode(tmp_path / "n", ()), pytest.raises(StoreLocked):
        setup.init_cluster(tmp_path / "n", name="n", security="plain")
    assert (tmp_path / "n").exists()


def test_losing_setup_does_not_remove_the_winners_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both setups see no directory. The second creates it, but the first locks it immediately."""
    first, begin = PendingNode(tmp_path / "n", ()), PendingNode._begin

    def begin_later(second: PendingNode) -> bool:
        monkeypatch.setattr(PendingNode, "_begin", begin)
        first.__enter__()
        return begin(second)

    monkeypatch.setattr(PendingNode, "_begin", begin_later)
    with pytest.raises(StoreLocked):
        setup.init_embedded([tmp_path / "n"])
    assert (tmp_path / "n" / "disk-1").exists()
    first.__exit__(None, None, None)


def test_an_administrators_credential_is_never_replaced(tmp_path: Path) -> None:
    setup.init_cluster(tmp_path / "a", name="a", credentials_out=tmp_path / "admin.pem")
    before = (tmp_path / "admin.pem").read_bytes()
    with pytest.raises(AlreadyExists, match=r"admin\.pem"):
        setup.init_cluster(tmp_path / "b", name="b", credentials_out=tmp_path / "admin.pem")
    assert (tmp_path / "admin.pem").read_bytes() == before
    assert not (tmp_path / "b").exists()
