"""`FileTree.check` accepts `repair` and `offline`."""

LEFTOVER = "/.blockstore-0123456789abcdef"


def test_leftovers_are_removed_only_by_an_offline_repair(tree) -> None:
    tree.write(LEFTOVER, b"x")
    assert tree.check(repair=True)[1] == 0
    assert tree.check(offline=True)[1] == 0
    assert tree.exists(LEFTOVER)
    assert tree.check(repair=True, offline=True)[1] == 1
    assert not tree.exists(LEFTOVER)
