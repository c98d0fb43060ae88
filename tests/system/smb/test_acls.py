"""SMB clients are subject to POSIX ACLs, inherit them and can change them."""

from __future__ import annotations

import os
import pwd
import subprocess

from tests.support.acls import ACCESS, DEFAULT, acl, succeeds_as
from tests.system.smb.conftest import SharedTree
from tests.system.smb.samba import USER, Samba


def test_posix_acls_apply_to_clients(samba: Samba, shared: SharedTree) -> None:
    uid, project = pwd.getpwnam(USER).pw_uid, shared.directory / "project"
    project.mkdir()
    for name in (ACCESS, DEFAULT):
        os.setxattr(project, name, acl(f"u::7 u:{uid}:7 u:1001:7 g::0 m::7 o::1"))
    for name in ("granted", "denied"):
        (project / name).write_text(name)
    os.setxattr(project / "denied", ACCESS, acl(f"u::6 u:{uid}:0 g::4 m::4 o::4"))
    assert samba.read(shared.name, "project/granted") == "granted"
    assert "NT_STATUS_ACCESS_DENIED" in samba.read(shared.name, "project/denied")

    assert "NT_STATUS_" not in samba.run(shared.name, f"put {__file__} project/new")
    assert succeeds_as(1001, project, "echo more >> new")
    assert not succeeds_as(1002, project, "cat new")

    grant = ["project/new", "--numeric", "--add", "ACL:S-1-22-1-1002:ALLOWED/0/READ"]
    subprocess.run(samba.command("smbcacls", shared.name, *grant), check=True)
    assert succeeds_as(1002, project, "cat new")
    assert not succeeds_as(1002, project, "echo more >> new")
