"""A real entry named `.snapshots` hides the virtual one."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

import blockstore
from tests.support.acls import succeeds_as
from tests.support.mounts.fixtures import NUMBERS, MountProcess

USER = 1001
COPIES = {
    "git": "git clone -q $0 .",
    "cp": "cp -a $0/. .",
    "tar": "tar c -C $0 . | tar x",
    "rsync": "rsync -a $0/ .",
}
Mounted = tuple[blockstore.FileTree, Path]


@pytest.fixture(scope="module", params=["shared", "alone", "exported"])
def mounted(
    request: pytest.FixtureRequest,
    store: blockstore.Store,
    store_path: str,
    mount: Callable[..., MountProcess],
    tmp_path_factory: pytest.TempPathFactory,
) -> Mounted:
    state = str(tmp_path_factory.mktemp("state"))
    options = {"alone": ["--alone", "--stored-by-fsync"], "exported": ["--export", state]}
    tree = store.create_file_tree(request.param)
    return tree, mount(store_path, tree.name, "--allow-other", *options.get(request.param, [])).directory


def create_directory(mounted: Mounted, *names: str) -> Path:
    """Return a new directory of `USER` with these files, after taking a snapshot with the same name."""
    tree, root = mounted
    (directory := root / f"d{next(NUMBERS)}").mkdir()
    os.chown(directory, USER, USER)
    for name in names:
        (directory / name).write_text("then")
    subprocess.run(["sync", directory], check=True)
    tree.snapshot(directory.name)
    return directory


def list_stored(mounted: Mounted, directory: Path) -> list[str]:
    subprocess.run(["sync", directory], check=True)
    return sorted(mounted[0].listdir(directory.name))


def create_source(directory: Path, *paths: str) -> Path:
    for path in paths:
        (directory / path).parent.mkdir(parents=True, exist_ok=True)
        (directory / path).write_text(path)
    script = "git init -q; git add .; git -c user.name=a -c user.email=a@example.com commit -qm a"
    subprocess.run(["sh", "-ec", script], cwd=directory, check=True)
    return directory


def check_copy(program: str, source: Path, target: Path) -> None:
    if shutil.which(program) is None:
        pytest.skip(f"needs {program}")
    subprocess.run(["sh", "-ec", COPIES[program], source], cwd=target, check=True)
    subprocess.run(["diff", "-r", "--exclude=.git", source, target], check=True)


@pytest.mark.parametrize("program", COPIES)
def test_tree_is_copied_into_a_directory_that_has_snapshots(
    mounted: Mounted, tmp_path: Path, program: str
) -> None:
    source = create_source(tmp_path, ".snapshots/a", ".snapshots/b/c", "d/.snapshots/e", "f/.snapshots")
    target = create_directory(mounted)
    check_copy(program, source, target)
    assert sorted(os.listdir(target / ".snapshots")) == ["a", "b"]
    shutil.rmtree(target / ".snapshots")
    assert target.name in os.listdir(target / ".snapshots")


@pytest.mark.parametrize(
    "script",
    [
        "mkdir .snapshots; test -z $(ls .snapshots)",
        "mkdir -p .snapshots/a/b",
        "mkdir d; echo > d/f; mv d .snapshots; test -f .snapshots/f",
        "echo > f; mv f .snapshots; test -f .snapshots",
        "echo > .snapshots; test -f .snapshots",
        "ln -s nowhere .snapshots; test -L .snapshots",
        "echo > .snapshots/f; test -O .snapshots",
    ],
)
def test_user_creates_and_removes_the_name(mounted: Mounted, script: str) -> None:
    directory = create_directory(mounted, "file")
    assert not succeeds_as(USER + 1, directory, script)
    assert list_stored(mounted, directory) == ["file"]
    assert succeeds_as(USER, directory, f"ls .snapshots; {script}")
    assert list_stored(mounted, directory) == [".snapshots", "file"]
    assert not (directory / ".snapshots" / directory.name).exists()
    assert succeeds_as(USER, directory, f"rm -r .snapshots; cat .snapshots/{directory.name}/file")


def test_looking_and_failed_writes_create_nothing(mounted: Mounted) -> None:
    directory = create_directory(mounted, "file")
    then = f".snapshots/{directory.name}"
    assert succeeds_as(
        0, directory, f"ls -lR .snapshots; find .snapshots; du .snapshots; cp {then}/file file"
    )
    for script in (
        f"echo > {then}/file", f"touch {then}/new", f"mkdir {then}/new", f"mkdir -p {then}/a/b",
        f"install -D file {then}/a/b", f"mv file {then}", f"mv {then}/file .snapshots/", f"rm -r {then}",
        "echo > .snapshots/missing/f", "mkdir -p .snapshots/.by-time/new", "chmod -R u+w .snapshots",
        "chown -R 5 .snapshots", "rmdir .snapshots", "cd .snapshots; ! echo > f; ls ../.snapshots; mkdir d",
    ):  # fmt: skip
        assert not succeeds_as(0, directory, script), script
        assert list_stored(mounted, directory) == ["file"], script
    assert [path.read_text() for path in (directory / then).iterdir()] == ["then"]


def test_directory_without_snapshots_can_be_listed(mounted: Mounted) -> None:
    """The drop-in for Samba relies on `.by-time`."""
    (directory := mounted[1] / "new").mkdir()
    assert succeeds_as(0, directory, "ls .snapshots; test -d .snapshots/.by-time")


def test_new_directories_need_no_inspection_of_the_caller(
    store: blockstore.Store, store_path: str, mount: Callable[..., MountProcess], tmp_path: Path
) -> None:
    tree = store.create_file_tree("blind")
    tree.snapshot("monday")
    root = mount(store_path, "blind", program="tests.integration.mounts.unknown_callers").directory
    source = create_source(tmp_path, ".snapshots/a", "f/.snapshots")
    for program in ("git", "cp", "tar"):
        (root / program).mkdir()
        check_copy(program, source, root / program)
    assert os.listdir(root / ".snapshots") == ["monday"]
    assert succeeds_as(0, root, "mkdir d; mv -T d .snapshots; test -z $(ls .snapshots)")


def test_open_file_is_visible_to_another_mount(
    here: Path, store_path: str, mount: Callable[..., MountProcess]
) -> None:
    other = mount(store_path, "home").directory / here.name
    with (here / ".snapshots").open("x"):
        assert (other / ".snapshots").is_file()
