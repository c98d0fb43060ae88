"""Volumes of pods with `hostUsers: false`."""

from __future__ import annotations

from tests.support.acls import ACCESS, PROJECT, succeeds_as
from tests.support.mounts.idmap import SHIFT, idmapped


def test_published_volume_can_be_idmapped_and_enforces_acls(node, tree, tmp_path) -> None:
    tree.setxattrs("/", {ACCESS: PROJECT})
    node.stage(tree.name)
    with idmapped(node.publish(tree.name, "pod"), tmp_path / "mapped") as mapped:
        assert succeeds_as(SHIFT + 1001, mapped, "echo data > file")
        assert not succeeds_as(SHIFT + 1002, mapped, "cat file", gid=SHIFT)
    assert (tree.stat("file").st_uid, tree.read("file")) == (1001, b"data\n")
