"""The present permissions of a directory also apply to its contents in snapshots."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import blockstore
from tests.support.acls import ACCESS, acl, succeeds_as
from tests.support.mounts.fixtures import NUMBERS, MountProcess
from tests.support.mounts.idmap import SHIFT, idmapped
from tests.support.waiting import wait_until

ALICE, BOB = 1001, 1002
ALL = 8
Mount = Callable[..., MountProcess]


@pytest.fixture(scope="module", params=["shared", "alone", "exported"])
def mounted(
    request: pytest.FixtureRequest,
    store: blockstore.Store,
    store_path: str,
    mount: Mount,
    tmp_path_factory: pytest.TempPathFactory,
) -> tuple[blockstore.FileTree, Path]:
    options = {"alone": ["--alone"], "exported": ["--export", str(tmp_path_factory.mktemp("state"))]}
    tree = store.create_file_tree(request.param)
    return tree, mount(store_path, tree.name, "--allow-other", *options.get(request.param, [])).directory


@pytest.fixture
def top(mounted: tuple[blockstore.FileTree, Path]) -> Iterator[Path]:
    """A directory with Alice's `project/sub/file`, and a snapshot of the same name that Bob has read."""
    tree, root = mounted
    top = root / f"top{next(NUMBERS)}"
    (top / "project/sub").mkdir(parents=True)
    (top / "project/sub/file").write_text("secret")
    (top / "private").mkdir(0o700)
    for name in ("project", "private"):
        os.chown(top / name, ALICE, ALICE)
    tree.snapshot(top.name)
    assert count_routes(BOB, top) == ALL
    yield top
    tree.delete_snapshot(top.name)


def count_routes(uid: int, top: Path) -> int:
    """Count in which of four ways a user sees the file, before and after root fills the kernel's caches."""
    scripts = [
        f"{command} .snapshots/{name}/project/{path}"
        for name in (top.name, ".by-time/*")
        for command, path in (("cat", "sub/file"), ("ls", ""))
    ]
    n_before = sum(succeeds_as(uid, top, script) for script in scripts)
    assert succeeds_as(0, top, "; ".join(["ls -lR .snapshots .snapshots/.by-time", *scripts]))
    return n_before + sum(succeeds_as(uid, top, script) for script in scripts)


@pytest.mark.parametrize("script", ["chmod 700 project", "chmod 700 project; mv project new; mkdir project"])
def test_mode_revokes_access(top: Path, script: str) -> None:
    assert succeeds_as(0, top, script)
    assert (count_routes(BOB, top), count_routes(ALICE, top)) == (0, ALL)


def test_owner_and_acl_revoke_access(top: Path) -> None:
    os.setxattr(top / "project", ACCESS, acl(f"u::7 u:{BOB}:0 g::5 m::5 o::5"))
    assert (count_routes(BOB, top), count_routes(1003, top)) == (0, ALL)
    os.setxattr(top / "project", ACCESS, acl("u::7 g::0 o::0"))
    os.chown(top / "project", BOB, BOB)
    assert (count_routes(BOB, top), count_routes(ALICE, top)) == (ALL, 0)


def test_move_into_a_private_directory_revokes_access(top: Path) -> None:
    (top / "private/open").mkdir()
    (top / "project").rename(top / "private/open/project")
    assert (count_routes(BOB, top), count_routes(ALICE, top)) == (0, ALL)
    assert succeeds_as(0, top, "rm -r private")
    assert count_routes(BOB, top) == ALL


def test_past_permissions_still_apply(top: Path) -> None:
    (top / "private").chmod(0o755)
    assert not succeeds_as(BOB, top, f"ls .snapshots/{top.name}/private")


def test_working_directory_in_a_snapshot_loses_access(top: Path) -> None:
    (top / "project").chmod(0o700)
    assert not succeeds_as(BOB, top / "project/.snapshots", f"cat {top.name}/sub/file")
    assert not succeeds_as(BOB, top / "project/.snapshots", "ls")
    assert not succeeds_as(BOB, top / "project/.snapshots" / top.name, "cat sub/file")


def test_change_by_another_client_revokes_access(
    top: Path, mounted: tuple[blockstore.FileTree, Path]
) -> None:
    mounted[0].chmod(f"{top.name}/project", 0o700)
    wait_until(lambda: count_routes(BOB, top) == 0)


def test_idmapped_mount_applies_present_permissions(
    top: Path, mounted: tuple[blockstore.FileTree, Path], tmp_path: Path
) -> None:
    (top / "project").chmod(0o700)
    with idmapped(mounted[1], tmp_path / "mapped") as mapped:
        script = f"cat .snapshots/{top.name}/project/sub/file"
        assert [succeeds_as(SHIFT + uid, mapped / top.name, script) for uid in (ALICE, BOB)] == [True, False]


def test_mounted_snapshot_keeps_the_permissions_of_its_time(
    store: blockstore.Store, store_path: str, mount: Mount
) -> None:
    tree = store.create_file_tree("fixed")
    tree.mkdir("project")
    tree.snapshot("monday")
    tree.chmod("project", 0o700)
    assert succeeds_as(
        BOB, mount(store_path, "fixed", "--at", "monday", "--allow-other").directory, "ls project"
    )
