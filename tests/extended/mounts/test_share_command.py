"""`blockstore share` learns from a running mount what it needs, without the store."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

import blockstore
from blockstore.errors import Unavailable
from blockstore.gateway.shares import inspection
from tests.support.mounts.fixtures import MountProcess

NFS = ("nfs", "--client", "127.0.0.1")


def share(*arguments: str | Path) -> dict[str, Any]:
    """Return the command's report or error."""
    command = [sys.executable, "-m", "blockstore_cli.main", "share", *arguments, "--json"]
    result = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert bool(result.stdout) == (result.returncode == 0)
    return json.loads(result.stdout or result.stderr)


def read_identity(mounted: MountProcess) -> str:
    return inspection.inspect_directory(mounted.directory).mount.identity


@pytest.fixture(scope="module")
def home_mount(store_path: str, mount) -> MountProcess:
    return mount(store_path, "home", "--allow-other")


def test_a_subdirectory_is_found_through_a_symbolic_link(home_mount, here: Path, tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to(here)
    report = share("smb", tmp_path / "link")
    assert (report["tree"], report["name"], report["directory"]) == ("home", here.name, str(here))
    assert report["warnings"]
    here.chmod(0o777)
    assert not share("smb", here)["warnings"]


def test_only_live_directories_of_a_tree_are_shared(store, here: Path, tmp_path: Path) -> None:
    (here / "file").touch()
    store.file_tree("home").snapshot("inside")
    for path in (tmp_path, here / "file", here / "missing", here / ".snapshots", here / ".snapshots/inside"):
        assert share("smb", path)["error"] == "InvalidRequest"


def test_missing_mount_options_are_named(home_mount, store_path: str, mount) -> None:
    assert "--export" in share(*NFS, home_mount.directory)["next_step"]
    assert "--allow-other" in share("smb", mount(store_path, "home").directory)["next_step"]


def test_an_exported_snapshot_is_read_only(store, store_path: str, mount, tmp_path: Path) -> None:
    store.file_tree("home").snapshot("monday")
    mounted = mount(
        store_path, "home", "--allow-other", "--at", "monday", "--export", str(tmp_path / "state")
    )
    report = share(*NFS, mounted.directory)
    assert (report["snapshot"], report["options"][0]) == ("monday", "ro")
    assert share("smb", mounted.directory)["parameters"]["read only"] == "yes"


def test_identity_is_that_of_the_tree_or_snapshot(
    home_mount, store, store_path: str, mount, tmp_path: Path
) -> None:
    def identify(location: str, tree: str, *options: str) -> str:
        mounted = mount(location, tree, "--allow-other", *options)
        identity = read_identity(mounted)
        mounted.end()
        return identity

    assert identify(store_path, "home") == read_identity(home_mount)
    store.file_tree("home").snapshot("base")
    store.file_tree("home").clone("base", "copy")
    identities = [
        read_identity(home_mount),
        identify(store_path, "home", "--at", "base"),
        identify(store_path, "copy"),
    ]
    store.delete_file_tree("copy")
    store.create_file_tree("copy")
    with blockstore.open(tmp_path / "other") as other:
        other.create_file_tree("home")
    identities += [identify(store_path, "copy"), identify(str(tmp_path / "other"), "home")]
    assert len(set(identities)) == len(identities)


def test_a_frozen_or_dead_mount_is_refused(
    home_mount, store_path: str, mount, monkeypatch: pytest.MonkeyPatch
) -> None:
    mounted = mount(store_path, "home", "--allow-other", "--read-only")
    mounted.process.send_signal(signal.SIGSTOP)
    monkeypatch.setattr(inspection, "INSPECTION_SECONDS", 0.5)
    try:
        with pytest.raises(Unavailable):
            inspection.inspect_directory(mounted.directory)
    finally:
        mounted.end(signal.SIGKILL)
    assert "has exited" in share("smb", mounted.directory)["message"]
