"""Combining the permissions of several directories into one mode, owner and ACL, which the kernel can check.

This module performs no I/O. The result never grants a user what one of the directories denies. It can deny
what all grant, because an ACL cannot require membership in two groups, or of a named user in a group.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import reduce
from operator import and_, or_
from typing import NamedTuple

from blockstore.models import tree_acls as acls
from blockstore.models.tree import Inode
from blockstore.models.tree_acls import ACCESS_ACL, AclEntry

SEARCH, WRITE, ALL = 0o1, 0o2, 0o7


def _common(permissions: Iterable[int]) -> int:
    return reduce(and_, permissions, ALL)


def _count_rights(bits: int) -> int:
    return (bits & ~WRITE).bit_count()


class Grants(NamedTuple):
    """The permission bits of named users, of the members of groups, and of all other users (acl(5))."""

    users: dict[int, int]
    groups: dict[int, int]
    other: int

    def find_least_of_user(self, uid: int) -> int:
        """Return the bits that a user has, whatever its groups."""
        return self.users.get(uid, _common([*self.groups.values(), self.other]))

    def find_least_of_member(self, gid: int) -> int:
        """Return the bits that an unnamed member of a group has, whatever its other groups."""
        return self.groups.get(gid, _common([*self.groups.values(), self.other]))

    def translate(self, table: Sequence[int]) -> Grants:
        """Return the grants with each set of bits replaced by its entry in `table`."""
        users, groups = (
            {key: table[bits] for key, bits in each.items()} for each in (self.users, self.groups)
        )
        return Grants(users, groups, table[self.other])


_IGNORING_WRITE = [bits | WRITE for bits in range(ALL + 1)]
_REQUIRING_SEARCH = [ALL if bits & SEARCH else WRITE for bits in range(ALL + 1)]


def _parse_grants(inode: Inode, *, enforces_acls: bool) -> Grants:
    mask = inode.mode >> 3 & ALL
    entries = acls.find_access_acl(inode) if enforces_acls and mask else None  # as in Linux
    users, groups = dict[int, int](), {} if entries else {inode.gid: mask}
    for tag, bits, number in entries or ():
        if tag == acls.NAMED_USER:
            users.setdefault(number, bits & mask)
        elif tag in (acls.GROUP, acls.NAMED_GROUP):
            gid = inode.gid if tag == acls.GROUP else number
            groups[gid] = groups.get(gid, 0) | bits & mask
    return Grants(users | {inode.uid: inode.mode >> 6 & ALL}, groups, inode.mode & ALL)


def limit_permissions(
    past: Inode, present: Inode, ancestors: Sequence[Inode], *, enforces_acls: bool
) -> Inode:
    """Return a snapshot's directory as it is accessible to the users who can also access the present one.

    Those users must also be able to search `ancestors`. Write bits stay, because snapshots are read-only.
    """
    original, current, *above = (
        _parse_grants(inode, enforces_acls=enforces_acls) for inode in (past, present, *ancestors)
    )
    limits = [current.translate(_IGNORING_WRITE), *(each.translate(_REQUIRING_SEARCH) for each in above)]
    limits = [limit for limit in limits if not _includes(limit, original)]
    if not limits:
        return past
    return _combine(past, present, [original, *limits], enforces_acls=enforces_acls)


def _includes(limit: Grants, grants: Grants) -> bool:
    """Return True if `limit` certainly gives every user all that `grants` does."""
    if limit == grants.translate(_IGNORING_WRITE):
        return True
    most = reduce(or_, [*grants.users.values(), *grants.groups.values()], grants.other)
    return _common([*limit.users.values(), *limit.groups.values(), limit.other]) & most == most


def _combine(past: Inode, present: Inode, parts: Sequence[Grants], *, enforces_acls: bool) -> Inode:
    other = _common(part.other for part in parts)
    groups = {
        gid: _common(part.find_least_of_member(gid) for part in parts)
        for each in parts
        for gid in each.groups
    }
    gid = max(past.gid, present.gid, key=lambda number: _count_rights(groups.get(number, 0)))
    if not enforces_acls:  # the members of the remaining groups count as other users
        other &= _common(bits for part in parts for number, bits in part.groups.items() if number != gid)
        groups = {gid: groups[gid]}

    def find_least(uid: int) -> int:
        return _common(part.find_least_of_user(uid) for part in parts)

    def find_most(uid: int) -> int:
        return _common(part.users.get(uid, ALL) for part in parts)

    # An entry takes a user out of its groups, so it is omitted if the groups may give more, but not too much.
    shared = reduce(or_, groups.values(), other) & ~WRITE
    users = {
        uid: find_least(uid)
        for part in parts
        for uid in part.users
        if not shared & ~find_least(uid) or shared & ~find_most(uid)
    }
    owners = [uid for uid in (past.uid, present.uid) if uid in users]
    owner = max(owners, key=lambda uid: _count_rights(users[uid]), default=0)
    users.pop(owner, None)
    if not enforces_acls:
        most = _common(map(find_most, users)) | WRITE
        users, groups, other = {}, {gid: groups[gid] & most}, other & most
    entries = [
        AclEntry(acls.OWNER, find_least(owner)),
        *(AclEntry(acls.NAMED_USER, bits, uid) for uid, bits in sorted(users.items())),
        AclEntry(acls.GROUP, groups.pop(gid)),
        *(AclEntry(acls.NAMED_GROUP, bits, number) for number, bits in sorted(groups.items())),
    ]
    if users or groups:  # Linux would ignore an ACL with an empty mask
        entries.append(
            AclEntry(acls.MASK, reduce(or_, (entry.permissions for entry in entries[1:])) or SEARCH)
        )
    entries.append(AclEntry(acls.OTHER, other))
    limited = acls.with_acl(past._replace(uid=owner, gid=gid), ACCESS_ACL, acls.encode_acl(entries))
    return limited if enforces_acls else limited._replace(xattrs=past.xattrs)
