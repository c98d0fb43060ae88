"""`read_many` on a tree matches individual reads, even when other clients move directories."""

from __future__ import annotations

from pathlib import Path, PurePosixPath

import pytest

from blockstore.client.session import VolumeSession
from blockstore.errors import Unavailable
from tests.unit.client.fake_store import some_bytes

LARGE = some_bytes(2_500_000)
MIDDLE = some_bytes(200_000)


@pytest.fixture
def full(tree):
    tree.mkdir("/a/b/c", parents=True)
    tree.write("/top", b"top")
    tree.write("/a/empty", b"")
    tree.write("/a/b/middle", MIDDLE)
    tree.write("/a/b/c/large", LARGE)
    tree.truncate("/a/empty", 5)
    tree.link("/a/b/middle", "/a/second name")
    tree.symlink("b/c", "/a/way")
    tree.symlink("b/middle", "/a/link")
    for number in range(300):
        tree.write(f"/a/b/c/{number}", b"%d" % number)
    return tree


PATHS = [
    "/top", "/a/empty", "/a/b/middle", "a/b/c/large", "/a/second name", "/a/way/7", "/a/link", "/top",
    "/a/b/../b/c/8", "//a/./b/c/9", *(f"/a/b/c/{number}" for number in range(300)),
]  # fmt: skip


def test_results_are_in_request_order(full, store) -> None:
    alone = [full.read(path) for path in PATHS]
    assert (alone[1], alone[3], alone[5]) == (bytes(5), LARGE, b"7")
    full.snapshot("s")
    full.write("/top", b"new")
    for tree in (full, store.file_tree(full.name)):  # the second handle has an empty path cache
        assert tree.read_many(PATHS) == [b"new", *alone[1:7], b"new", *alone[8:]]
        assert tree.at("s").read_many(iter(PATHS)) == alone
    assert full.read_many([]) == []


def test_directories_moved_by_another_client_are_resolved_again(full, store) -> None:
    assert full.read_many(["/a/b/c/1", "/a/b/c/2"]) == [b"1", b"2"]
    other = store.file_tree(full.name)
    other.rename("/a/b/c", "/moved")
    other.mkdir("/a/b/c")
    other.write("/a/b/c/1", b"another")
    assert full.read_many(["/a/b/c/1", "/moved/2"]) == [b"another", b"2"]


@pytest.mark.parametrize(
    ("path", "error"),
    [
        ("/a/b/missing", FileNotFoundError),
        ("/missing/1", FileNotFoundError),
        ("/a/b", IsADirectoryError),
        ("/", IsADirectoryError),
        ("/top/1", NotADirectoryError),
        ("/top/", NotADirectoryError),
    ],
)
def test_error_names_the_path_that_is_not_a_file(full, path, error) -> None:
    with pytest.raises(error) as caught:
        full.read_many(["/top", path])
    assert caught.value.filename == path


def test_reads_fall_back_when_nodes_do_not_respond(full, monkeypatch) -> None:
    """The data has moved, or its node has died, since the lookup."""

    async def fail(*_: object) -> list[bytes]:
        raise Unavailable("the node is away")

    alone = [full.read(path) for path in PATHS]
    monkeypatch.setattr(VolumeSession, "read_remote", fail)
    assert full.read("/a/b/c/large") == LARGE
    assert full.read_many(PATHS) == alone
    with full.open("/a/b/middle", "r+b") as file:
        assert file.read() == MIDDLE
        file.seek(100)
        file.write(b"x")
    assert full.read("/a/b/middle") == MIDDLE[:100] + b"x" + MIDDLE[101:]


def test_tree_methods_accept_tree_paths(tree, tmp_path: Path) -> None:
    for name in ("a", "b"):
        (tree / "set" / name).parent.mkdir(exist_ok=True)
        tree.write(tree / "set" / name, name.encode())
    actual = sorted((tree / "set").rglob("*"))
    assert tree.read_many(actual) == [b"a", b"b"]
    with tree.open(actual[0], "ab") as file:
        file.write(b"+")
    assert (tree.read(actual[0]), tree.stat(PurePosixPath("/set/a")).st_size) == (b"a+", 2)
    tree.rename(actual[0], tree / "c")
    tree.snapshot("s")
    tree.rmtree(tree / "set")
    tree.restore(actual[1], "s", tree / "d")
    assert [path for path, _, _ in tree.walk(tree / "/")] == ["/"]
    assert tree.listdir(tree.path()) == ["c", "d"]
    assert [change.path for change in tree.diff("s", path=actual[1])] == ["/set/b"]
    with pytest.raises(TypeError):
        (tmp_path / "x").joinpath(tree / "c")  # a tree path is not a local path
