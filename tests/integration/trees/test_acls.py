"""POSIX ACLs in the API, in copies and in the command."""

from __future__ import annotations

import os

import fsspec
import pytest

import blockstore
from tests.support.acls import ACCESS, DEFAULT, PROJECT, acl
from tests.support.command_line import command  # noqa: F401

BOTH = {ACCESS: PROJECT, DEFAULT: PROJECT}


@pytest.fixture
def project(tmp_path):
    with blockstore.open(tmp_path / "store") as store:
        tree = store.create_file_tree("project")
        tree.setxattrs("/", BOTH)
        yield tree


def test_new_files_inherit_and_chmod_sets_the_mask(project, tmp_path) -> None:
    project.write("written", b"")
    project.open("opened", "wb").close()
    files = fsspec.filesystem("blockstore", store=str(tmp_path / "store"), skip_instance_cache=True)
    files.pipe_file("project/piped", b"", metadata={"a": "1"})
    inherited = [(entry.stat().st_mode, entry.xattrs[ACCESS]) for entry in project.scandir()]
    assert inherited == [(0o100640, acl("u::6 u:1001:7 g::0 m::4 o::0"))] * 3
    project.chmod("written", 0o770)
    assert project.getxattrs("written") == {ACCESS: PROJECT}
    project.setxattrs("written", {ACCESS: acl("u::6 g::0 o::4")})
    assert (project.stat("written").st_mode, project.getxattrs("written")) == (0o100604, {})


def test_copies_and_restores_have_only_the_acls_of_their_source(project, tmp_path) -> None:
    (tmp_path / "d/shared").mkdir(parents=True)
    (tmp_path / "d/shared/file").touch()
    for name, value in BOTH.items():
        os.setxattr(tmp_path / "d/shared", name, value)
    project.copy_in(tmp_path / "d", "/d")
    project.snapshot("monday")
    paths = ["/d", "/d/shared", "/d/shared/file"]
    assert list(map(project.getxattrs, paths)) == [{}, BOTH, {}]
    for path in paths:
        project.rmtree("/d")
        project.restore(path, "monday")
        assert list(map(project.getxattrs, paths)) == [{}, BOTH, {}]


def test_enforcement_is_a_setting_that_clones_keep(project, tmp_path, command) -> None:  # noqa: F811
    for step, (state, is_on) in enumerate([((), True), (("off",), False), (("on",), True)]):
        output = command("fs", "enforce-acls", "project", *state, "--store", tmp_path / "store", "--json")
        assert output.json() == {"name": "project", "enforce_acls": is_on}
        project.snapshot(f"step{step}")
        assert project.clone(f"step{step}", f"clone{step}").acl_enforcement() == is_on
    assert project.check() == ([], 0)
