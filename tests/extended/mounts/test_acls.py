"""ACLs in mounts behave as in the temporary directory, which is on ext4 in CI, also after release 0.3.0."""

from __future__ import annotations

import errno
import os
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from random import Random

import pytest

from blockstore.errors import UnknownFormat
from blockstore.gateway.fuse import mounting
from blockstore.gateway.fuse.mount_options import FORCED_FLAGS
from tests.support import volume_pair
from tests.support.acls import (
    ACCESS,
    DEFAULT,
    PROJECT,
    PROJECT_FILE,
    read_all_permissions,
    run_workload,
    succeeds_as,
)
from tests.support.mounts.exported import COMMAND, errno_of
from tests.support.mounts.fixtures import NUMBERS
from tests.support.processes.release import released
from tests.support.seeds import FIRST_SEED
from tests.support.waiting import LIMIT_SECONDS

RELEASE = "1756af66"


@pytest.fixture
def local(namespace, tmp_path) -> Path:
    """A local directory with random ACLs. The workload always leaves several."""
    directory = tmp_path / "local"
    directory.mkdir()
    directory.chmod(0o777)
    run_workload(directory, 1, 100)
    names = [name for path in directory.rglob("*") for name in os.listxattr(path)]
    assert {ACCESS, DEFAULT} == set(names)
    return directory


@contextmanager
def serving(command: Sequence[object], *descriptors: int) -> Iterator[None]:
    with subprocess.Popen(command, stdout=subprocess.PIPE, pass_fds=descriptors) as server:
        try:
            assert b"is mounted" in server.stdout.readline()
            yield
        finally:
            server.terminate()
            server.communicate(timeout=LIMIT_SECONDS)
    assert server.returncode == 0


@pytest.mark.parametrize(
    ("offset", "options"), list(enumerate(["", "--alone", "--stored-by-fsync", "--export={}/state"]))
)
def test_random_operations_match_ext4(store, store_path, mount, local, tmp_path, offset, options) -> None:
    tree, seed = store.create_file_tree(f"acl{next(NUMBERS)}"), FIRST_SEED + offset
    mounted = mount(store_path, tree.name, "--allow-other", *options.format(tmp_path).split())
    subprocess.run(["cp", "-a", local, mounted.directory / "d"], check=True)
    assert run_workload(mounted.directory / "d", seed, 120) == run_workload(local, seed, 120), f"seed {seed}"
    assert mounted.end() == 0
    tree.copy_out("/d", tmp_path / "stored")
    assert read_all_permissions(tmp_path / "stored") == read_all_permissions(local)


def test_files_of_the_previous_release_match_ext4(store, store_path, mount, local, tmp_path) -> None:
    old, old_mount = [*released(RELEASE), *COMMAND, "--store", store_path], tmp_path / "old"
    subprocess.run([*old, "fs", "create", "old"], check=True)
    subprocess.run([*old, "fs", "cp", "-r", local, "old:/d"], check=True)
    old_mount.mkdir()
    rng = Random(FIRST_SEED)
    with serving([*old, "mount", "old", old_mount]):
        for path in sorted(local.rglob("*")):
            copy = old_mount / "d" / path.relative_to(local)
            mode = rng.randrange(0o1000) | 0o111 * path.is_dir()
            path.chmod(mode)
            copy.chmod(mode)
            if path.is_dir():  # That release ignores default ACLs.
                (copy / "new").touch()
                (path / "new").touch()
                os.removexattr(path / "new", ACCESS)
                shutil.copymode(copy / "new", path / "new")
    tree = store.file_tree("old")
    assert not tree.acl_enforcement()
    tree.set_acl_enforcement(True)
    subprocess.run([*old, "fs", "check", "old"], check=True)
    directory = mount(store_path, "old", "--allow-other").directory / "d"
    assert run_workload(directory, FIRST_SEED, 80) == run_workload(local, FIRST_SEED, 80)


def test_tree_without_enforcement_goes_by_modes_and_umasks(store, store_path, mount) -> None:
    tree = store.create_file_tree("unenforced")
    tree.set_acl_enforcement(False)
    root = mount(store_path, tree.name, "--allow-other", "--alone").directory
    for name in (ACCESS, DEFAULT):
        os.setxattr(root, name, PROJECT)
    assert not succeeds_as(1001, root, "ls")
    assert succeeds_as(1002, root, "umask 077; : > file", gid=0)
    assert (tree.stat("file").st_mode, list(tree.getxattrs("file"))) == (0o100600, [ACCESS])


@pytest.mark.parametrize("first", ["previous", "current"])
def test_takeover_between_releases_never_ignores_the_umask(store, store_path, tmp_path, first) -> None:
    tree, root = store.create_file_tree(f"acl{next(NUMBERS)}"), tmp_path / "m"
    root.mkdir()
    file = mounting.mount(root, tree.name, FORCED_FLAGS, allow_other=True)
    options = ["--allow-other", f"--store={store_path}", f"--export={tmp_path}/state", f"--fuse-fd={file}"]
    current = [*COMMAND, "mount", tree.name, root, *options]
    previous = [*released(RELEASE), *current]
    try:
        with serving(previous if first == "previous" else current, file):
            root.chmod(0o775)
            assert errno_of(os.setxattr, root, ACCESS, PROJECT) == errno.EOPNOTSUPP * (first == "previous")
        assert tree.acl_enforcement()
        if first == "current":
            refused = subprocess.run(previous, pass_fds=[file], check=False, timeout=LIMIT_SECONDS)
            assert refused.returncode == UnknownFormat.exit_code
        with serving(current, file):
            assert succeeds_as(0, root, "umask 027; : > file")
            assert tree.stat("file").st_mode == 0o100640
            os.setxattr(root / "file", ACCESS, PROJECT_FILE)
            assert tree.getxattrs("file") == {ACCESS: PROJECT_FILE}
            assert succeeds_as(1001, root, "cat file") == (first == "current")
        if first == "previous":
            with serving(previous, file):
                assert os.listdir(root) == ["file"]
    finally:
        os.close(file)
        mounting.unmount(root, lazily=True)


@pytest.mark.parametrize("program", [("cp", "-a"), ("rsync", "-aA")], ids=["cp", "rsync"])
def test_copies_preserve_acls(here, local, tmp_path, program) -> None:
    if not shutil.which(program[0]):
        pytest.skip(f"needs {program[0]}")
    os.setxattr(here, DEFAULT, PROJECT)
    for source, target in ((local, here / "copy"), (here / "copy", tmp_path / "back")):
        subprocess.run([*program, f"{source}/", target], check=True)
        assert read_all_permissions(target) == read_all_permissions(local)


def test_snapshots_clones_mirrors_and_backups_enforce_acls(
    store, store_path, mount, local, tmp_path, monkeypatch
) -> None:
    tree = store.create_file_tree("source")
    tree.copy_in(local, "/d")
    tree.snapshot("monday")
    tree.clone("monday", "clone")
    for step in (volume_pair.create_mirror, volume_pair.copy):
        volume_pair.run(store_path, step, "source", "mirror")
    monkeypatch.setenv("BLOCKSTORE_BACKUP_PASSPHRASE", "correct horse battery staple")
    for verb, *arguments in (["init"], ["run", "source"], ["restore", "source:", "restored:"]):
        subprocess.run(
            [*COMMAND, "--store", store_path, "backup", verb, tmp_path / "vault", *arguments], check=True
        )
    tree.rmtree("/d")
    expected = run_workload(local, 0, 0)
    for arguments, path in (
        ("source", ".snapshots/monday/d"), ("source --at=monday", "d"), ("clone", "d"), ("mirror", "d"),
        ("restored", "d"),
    ):  # fmt: skip
        mounted = mount(store_path, *arguments.split(), "--allow-other")
        observed = run_workload(mounted.directory / path, 0, 0)
        assert observed == expected, arguments
        assert mounted.end() == 0
