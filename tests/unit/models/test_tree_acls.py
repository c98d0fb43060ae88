"""The rules for stored ACLs, and for the connections of mounts that use them."""

from __future__ import annotations

import os

import pytest

from blockstore.codec.files.takeover_file import (
    HEADER,
    ConnectionRecord,
    decode_takeover_log,
    encode_takeover_log,
)
from blockstore.gateway.fuse.handlers.files import _is_surely_permitted
from blockstore.gateway.fuse.permissions import MountPermissions
from blockstore.models.tree import Inode
from blockstore.models.tree_acls import effective_xattrs, inherit_acls, with_acl
from tests.support.acls import ACCESS, DEFAULT, PROJECT, PROJECT_FILE, acl

MALFORMED = [
    b"junk", PROJECT[:-1], PROJECT[:-8], b"\3" + PROJECT[1:],
    *map(acl, [
        "u::7 u:1:7 g::7 o::7", "u::7 g::7 u:1:7 m::7 o::7", "u::7 u:1:8 g::7 m::7 o::7",
        "u::7 u:-1:7 g::7 m::7 o::7", "u::7 g::7 m::7 m::7 o::7", "u::7 g::7 m::7 o::7 o:1:7",
    ]),
]  # fmt: skip


def test_mode_overrides_stale_entries() -> None:
    inode = Inode(5, 0o100541, xattrs={ACCESS: PROJECT, DEFAULT: PROJECT, "user.a": b"1"})
    assert effective_xattrs(inode) == {ACCESS: acl("u::5 u:1001:7 g::0 m::4 o::1"), "user.a": b"1"}
    assert effective_xattrs(inode._replace(xattrs={ACCESS: acl("u::7 g::7 o::7")})) == {}


@pytest.mark.parametrize("value", MALFORMED, ids=range(len(MALFORMED)))
def test_malformed_acl_grants_nothing(value: bytes) -> None:
    directory = Inode(5, 0o40770, xattrs={ACCESS: value, DEFAULT: value})
    assert effective_xattrs(directory) == {ACCESS: acl("u::7 g::0 m::7 o::0")}
    assert inherit_acls(Inode(6, 0o100666), directory.xattrs, 0o077) == Inode(6, 0o100600)
    with pytest.raises(OSError, match="Invalid argument"):
        with_acl(directory, ACCESS, value, "d")


def test_default_acl_replaces_the_umask() -> None:
    for mode, expected in {
        0o100666: Inode(5, 0o100660, xattrs={ACCESS: PROJECT_FILE}),
        0o42777: Inode(5, 0o42770, xattrs={ACCESS: PROJECT, DEFAULT: PROJECT}),
    }.items():
        assert inherit_acls(Inode(5, mode), {DEFAULT: PROJECT}, 0o077) == expected
    assert inherit_acls(Inode(5, 0o120777), {DEFAULT: PROJECT}) == Inode(5, 0o120777)


def test_raced_create_leaves_acls_to_the_kernel() -> None:
    inode = Inode(5, 0o100666, 1000, xattrs={ACCESS: acl("u::6 u:1001:0 g::6 m::6 o::6")})
    assert [_is_surely_permitted(inode, uid, 0, os.O_RDWR) for uid in (1000, 1001)] == [True, False]


def test_only_the_owner_changes_an_acl_that_the_kernel_ignores() -> None:
    permissions = MountPermissions(allow_other=True)
    assert [permissions.may_change_acl(uid, 1000) for uid in (0, 1000, 1001)] == [True, True, False]


@pytest.mark.parametrize("enforces", [False, True])
def test_log_version_excludes_servers_that_ignore_the_umask(enforces: bool) -> None:
    record = ConnectionRecord((), 7, "c1", 3, 0, False, False, 9, 1, tree_enforces_acls=enforces)
    content = encode_takeover_log([record])
    assert decode_takeover_log(content) == [record]
    assert content.startswith(HEADER) != enforces
