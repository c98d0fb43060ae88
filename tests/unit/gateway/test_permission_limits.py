"""The combined permissions of a snapshot's directory and the present one."""

from __future__ import annotations

import stat
from itertools import combinations, product
from random import Random

import pytest

from blockstore.gateway.fuse.permission_limits import limit_permissions
from blockstore.models.tree import Inode
from blockstore.models.tree_acls import with_acl
from blockstore.models.tree_rules import PosixUser, check_access
from tests.support.acls import ACCESS, acl

ALICE, BOB, CAROL = UIDS = 1, 2, 3
GIDS = 11, 12, 13
READ, SEARCH = 4, 1


def directory(mode: int, uid: int = ALICE, gid: int = 11, entries: str = "") -> Inode:
    inode = Inode(5, stat.S_IFDIR | mode, uid, gid)
    return with_acl(inode, ACCESS, acl(entries)) if entries else inode


def is_granted(inode: Inode, user: PosixUser, access: int) -> bool:
    try:
        check_access(inode, user, access, "")
    except PermissionError:
        return False
    return True


def choose_directory(rng: Random) -> Inode:
    named = (
        [f"u:{uid}" for uid in UIDS if rng.random() < 0.2],
        [f"g:{gid}" for gid in GIDS if rng.random() < 0.2],
    )
    entries = ["u:", *named[0], "g:", *named[1], *["m:"] * any(named), "o:"]
    text = " ".join(f"{entry}:{rng.choice([7, 5, 0, rng.randrange(8)])}" for entry in entries)
    return directory(0, rng.choice(UIDS), rng.choice(GIDS), text)


@pytest.mark.parametrize("enforces_acls", [False, True])
def test_no_user_gets_what_one_of_the_directories_denies(enforces_acls: bool) -> None:
    rng, memberships = Random(1), [frozenset(gids) for n in range(4) for gids in combinations(GIDS, n)]
    users = [PosixUser(uid, 99, gids, enforces_acls) for uid, gids in product((*UIDS, 4), memberships)]
    for _ in range(500):
        past, present, *ancestors = (choose_directory(rng) for _ in range(rng.randint(2, 4)))
        assert limit_permissions(past, past, [], enforces_acls=enforces_acls) == past
        limited = limit_permissions(past, present, ancestors, enforces_acls=enforces_acls)
        for user, access in product(users, (READ, SEARCH)):
            if is_granted(limited, user, access):
                assert is_granted(past, user, access)
                assert is_granted(present, user, access)
                assert all(is_granted(ancestor, user, SEARCH) for ancestor in ancestors)


@pytest.mark.parametrize("enforces_acls", [False, True])
@pytest.mark.parametrize(
    ("past", "present", "readers"),
    [
        (directory(0o755), directory(0o700), {ALICE}),
        (directory(0o700), directory(0o755, BOB), {ALICE}),
        (directory(0o755), directory(0o700, BOB), {BOB}),
        (directory(0o700), directory(0o700, BOB), set()),
        (directory(0o770), directory(0o770, BOB), {ALICE, BOB}),
        (directory(0o755), directory(0o750, gid=12), {ALICE, CAROL}),
        (directory(0o750), directory(0o755, gid=12), {ALICE, BOB}),
    ],
)
def test_users_with_both_permissions_keep_access(
    past: Inode, present: Inode, readers: set[int], enforces_acls: bool
) -> None:
    limited = limit_permissions(past, present, [], enforces_acls=enforces_acls)
    users = [
        PosixUser(uid, gid, obeys_acls=enforces_acls) for uid, gid in zip(UIDS, (11, 11, 12), strict=True)
    ]
    assert {user.uid for user in users if is_granted(limited, user, READ | SEARCH)} == readers
