"""An upload from a file system without POSIX ACLs keeps the stored ACLs."""

import os

import pytest

import blockstore
from blockstore.models.tree_acls import parse_acl
from tests.integration.mounts.test_local_file_systems import mounted
from tests.support.acls import ACCESS, DEFAULT, PROJECT
from tests.support.command_line import command

__all__ = ["command"]

PATHS = ("/d", "/d/changed", "/d/same", "/d/sub")


@pytest.fixture
def plain(namespace, tmp_path):
    with mounted("ramfs", tmp_path / "plain") as directory:
        yield directory


@pytest.fixture
def tree(tmp_path, monkeypatch):
    monkeypatch.setenv("BLOCKSTORE", str(tmp_path / "store"))
    with blockstore.open(tmp_path / "store") as store:
        yield store.create_file_tree("tree")


def upload_and_grant(tree, source):
    """Copy `source` to /d, give each of `PATHS` an ACL, and change one source file."""
    (source / "sub").mkdir(parents=True)
    for name in ("changed", "same", "without"):
        (source / name).touch()
    tree.copy_in(source, "/d")
    for path in PATHS:
        tree.setxattrs(path, {DEFAULT if path == "/d/sub" else ACCESS: PROJECT})
    (source / "changed").write_bytes(b"new")


def paths_with_acls(tree):
    return [path for path in PATHS if tree.getxattrs(path)]


def read_acls(tree):
    """Return the entries of each ACL that do not follow from the mode."""
    return {
        (path, name): parse_acl(value)[1:-2] for path in PATHS for name, value in tree.getxattrs(path).items()
    }


@pytest.mark.parametrize("options", [("--replace",), ("--delete", "--yes")])
def test_copy_of_a_directory_keeps_acls_and_applies_modes(tree, plain, command, options):
    upload_and_grant(tree, plain)
    acls = read_acls(tree)
    (plain / "same").chmod(0o600)
    (plain / "sub/new").touch()
    for _ in range(2):
        assert not command("fs", "cp", *options, plain, "tree:/d").err
        assert (len(acls), read_acls(tree)) == (len(PATHS), acls)
        assert (tree.read("/d/changed"), tree.stat("/d/same").st_mode & 0o777) == (b"new", 0o600)


@pytest.mark.parametrize("name", ["changed", "same", "without"])
def test_copy_of_one_file_keeps_its_acl(tree, plain, command, name):
    upload_and_grant(tree, plain)
    acls = read_acls(tree)
    command("fs", "cp", plain / name, "tree:/d")
    assert (read_acls(tree), tree.getxattrs("/d/without")) == (acls, {})


def test_new_directories_lose_their_inherited_acls(tree, plain):
    (plain / "sub").mkdir()
    tree.setxattrs("/", {DEFAULT: PROJECT})
    tree.copy_in(plain, "/d")
    assert tree.getxattrs("/d") == tree.getxattrs("/d/sub") == {}


def test_source_that_could_hold_acls_revokes_them(tree, tmp_path):
    upload_and_grant(tree, tmp_path / "capable")
    (tmp_path / "capable/same").unlink()
    (tmp_path / "capable/same").symlink_to("changed")  # A link has no ACL on any file system.
    tree.copy_in(tmp_path / "capable", "/d", replace=True)
    assert paths_with_acls(tree) == []


def test_source_that_is_a_link_has_the_acls_of_its_directory(tree, tmp_path):
    (tmp_path / "capable").mkdir()
    os.setxattr(tmp_path / "capable", DEFAULT, PROJECT)
    (tmp_path / "link").symlink_to("capable")
    for source in ("capable", "link"):
        tree.copy_in(tmp_path / source, "/d")
        assert tree.getxattrs("/d") == {DEFAULT: PROJECT}
