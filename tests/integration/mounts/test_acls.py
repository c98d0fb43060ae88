"""POSIX ACLs and ID mappings in mounts. tests/extended/mounts/test_acls.py compares ACLs with ext4."""

from __future__ import annotations

import errno
import os
import subprocess
import sys

from tests.support.acls import ACCESS, DEFAULT, PROJECT, PROJECT_FILE, read_permissions, succeeds_as
from tests.support.mounts.exported import errno_of
from tests.support.mounts.idmap import SHIFT, idmapped
from tests.support.mounts.takeover import begin  # noqa: F401


def test_private_mount_stores_and_inherits_but_does_not_enforce(here) -> None:
    os.setxattr(here, DEFAULT, PROJECT)
    assert succeeds_as(0, here, "umask 077; echo data > file; chown 1002 file")
    assert read_permissions(here / "file") == ("0o100660", 1002, 0, {ACCESS: PROJECT_FILE})
    assert succeeds_as(0, here, "setpriv --bounding-set=-all cat file")
    os.removexattr(here, DEFAULT)
    assert errno_of(os.getxattr, here, DEFAULT) == errno.ENODATA
    assert succeeds_as(0, here, "umask 027; mkdir d; mkfifo p; : > f; : >> g")
    assert [(here / name).stat().st_mode & 0o777 for name in "dpfg"] == [0o750, 0o640, 0o640, 0o640]


def test_idmapped_mount_enforces_acls_across_a_takeover(begin, tmp_path) -> None:  # noqa: F811
    scene = begin("--allow-other")
    for name in (ACCESS, DEFAULT):
        os.setxattr(scene.path, name, PROJECT)
    with idmapped(scene.path, tmp_path / "mapped") as mapped:
        scene.tree.set_acl_enforcement(False)  # This applies only to later connections.
        scene.crash()
        script = "umask 077; echo data > f; mkdir d; mkfifo p; ln -s f s; cp -a f g; mv g h; ln h i"
        assert succeeds_as(SHIFT + 1001, mapped, script, gid=SHIFT + 7)
        assert not succeeds_as(SHIFT + 1002, mapped, "ls", gid=SHIFT)
        assert (mapped / "f").stat().st_uid == SHIFT + 1001
    assert {(entry.stat().st_uid, entry.stat().st_gid) for entry in scene.tree.scandir()} == {(1001, 7)}
    assert scene.tree.getxattrs("f") == scene.tree.getxattrs("i") == {ACCESS: PROJECT_FILE}


def test_acl_clears_setgid_unless_the_caller_is_in_the_group(begin) -> None:  # noqa: F811
    scene = begin("--allow-other")
    program = f"import os; os.setxattr('.', {ACCESS!r}, {PROJECT!r})"
    for gid, mode in ((0, 0o42770), (7, 0o40770)):
        os.chown(scene.path, 0, gid)
        scene.path.chmod(0o2755)
        command = ["setpriv", "--bounding-set=-fsetid", sys.executable, "-ISc", program]
        subprocess.run(command, cwd=scene.path, check=True)
        assert scene.tree.stat("/").st_mode == mode
