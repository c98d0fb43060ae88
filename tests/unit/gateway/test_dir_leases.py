"""Directory leases in a FUSE mount."""

from __future__ import annotations

import stat

from blockstore.codec.messages import ANY, KeyMutation
from blockstore.gateway.fuse.cache.dir_leases import (
    BURST_FILES,
    COOLDOWN_SECONDS,
    IDLE_SECONDS,
    NAMES_MAX,
    DirectoryLeases,
)
from blockstore.models.tree import PARENT, SIZE, WRITES, Inode, entry_key, inode_key

MOUNT, FOLDER = 7, Inode(50, stat.S_IFDIR | 0o755, writes=7)


def keeping(*, is_new: bool = True) -> DirectoryLeases:
    leases = DirectoryLeases()
    leases.mount = MOUNT
    leases.begin_acquire(50)
    leases.finish_acquire(FOLDER, 0.0, is_new=is_new)
    return leases


def test_unseen_names_in_new_leased_directory_are_absent() -> None:
    leases = keeping()
    assert leases.is_absent(50, b"x")
    leases.note_change({entry_key(50, b"x"): KeyMutation(entry_key(50, b"x"), b"")}, 0.0)
    assert not leases.is_absent(50, b"x")
    assert not leases.is_absent(51, b"x"), "of others nothing is known"
    assert not keeping(is_new=False).is_absent(50, b"x")
    for number in range(NAMES_MAX):
        leases.note_change({(key := entry_key(50, b"%d" % number)): KeyMutation(key, b"")}, 0.0)
    assert not leases.is_absent(50, b"y"), "too many to remember"


def test_lease_is_taken_after_burst_of_creates_with_cooldown() -> None:
    leases = DirectoryLeases()
    assert not any(leases.is_due(50, 0.0) for _ in range(9)), "this mount keeps none"
    leases.mount = MOUNT
    assert [leases.is_due(50, 0.0) for _ in range(BURST_FILES)] == [False] * (BURST_FILES - 1) + [True]
    assert not any(leases.is_due(51, number * (IDLE_SECONDS + 1)) for number in range(9)), "now and then one"
    leases.begin_acquire(50)
    leases.finish_acquire(FOLDER, 0.0, is_new=False)
    leases.begin_release(50, 1.0)
    assert not any(leases.is_due(50, 2.0) for _ in range(9))
    leases.finish_release(50)
    assert any(leases.is_due(50, 2.0 + COOLDOWN_SECONDS) for _ in range(BURST_FILES))


def test_release_during_acquisition_wins() -> None:
    leases = DirectoryLeases()
    leases.mount = MOUNT
    leases.begin_acquire(50)
    leases.begin_release(50, 0.0)
    leases.finish_acquire(FOLDER, 0.0, is_new=True)
    assert not leases.is_leased(50)


def test_write_conditions_follow_lease_state() -> None:
    bound = (inode_key(50), WRITES, 0, 0)
    leases, other = keeping(), (inode_key(51), SIZE, 0, 0)
    leased_bound = (inode_key(50), WRITES, MOUNT, MOUNT)
    assert leases.bounds([bound, other]) == [leased_bound, other]
    assert leases.is_outdated([bound])
    leases.begin_release(50)
    assert not leases.is_leased(50)
    assert leases.bounds([bound]) == [leased_bound], "the owner has not heard yet"
    leases.finish_release(50)
    assert leases.bounds([bound]) == [bound]
    leases.begin_acquire(50)
    assert leases.is_outdated([bound]), "it is on its way"


def test_cached_directory_inode_tracks_changes() -> None:
    storage_key = inode_key(50)
    for numbers, is_known in (((SIZE, 0, 1),), True), (((PARENT, 0, 9),), False):
        leases = keeping()
        leases.note_change({storage_key: KeyMutation(storage_key, source=storage_key, numbers=numbers)}, 0.0)
        assert (leases.folder(50) is not None) == is_known
    leases.note_folder(FOLDER)
    assert leases.folder(50) == FOLDER
    leases.note_remote_change(storage_key)
    assert leases.folder(50) is None
    leases.note_folder(FOLDER._replace(writes=0))  # a tree that was rolled back
    assert not leases.is_leased(50)
    leases = keeping()
    leases.note_change({storage_key: KeyMutation(storage_key, expected=ANY)}, 0.0)
    assert not leases.is_leased(50), "it is removed"


def test_names_restored_by_others_are_not_absent() -> None:
    leases = keeping()
    leases.note_remote_change(entry_key(50, b"x"))
    assert not leases.is_absent(50, b"x")
    assert leases.is_absent(50, b"y")
    leases.forget()
    assert not leases.is_absent(50, b"y")
    assert leases.folder(50) is None


def test_idle_lease_is_released() -> None:
    leases = keeping()
    assert leases.idle(IDLE_SECONDS) == []
    leases.use(50, 5.0)
    assert leases.idle(IDLE_SECONDS + 4) == []
    assert leases.idle(IDLE_SECONDS + 6) == [50]
