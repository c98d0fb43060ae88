"""`mv` deletes only what it has moved."""

from __future__ import annotations

import errno

import pytest

import blockstore
from blockstore.errors import PreconditionFailed
from blockstore.gateway.fsspec.bucket_files import BucketFiles
from blockstore.gateway.fsspec.tree_files import TreeFiles
from blockstore.ids import MiB
from tests.support.fsspec.fixtures import NUMBERS


@pytest.fixture(params=["same-volume", "other-bucket", "other-tree"])
def target(request, store, folder):
    """A directory that does not exist yet."""
    if request.param == "same-volume":
        return f"{folder}-target"
    create = store.create_bucket if request.param == "other-bucket" else store.create_file_tree
    return f"{create(request.param, exist_ok=True).name}/{next(NUMBERS)}"


@pytest.fixture
def tree(store):
    return store.create_file_tree(f"tree-{next(NUMBERS)}")


def write(fs, folder, *names):
    """Create files that contain their own names."""
    fs.pipe({f"{folder}/{name}": name.encode() for name in names})


def contents(fs, folder):
    return {path.removeprefix(f"{folder}/"): fs.cat_file(path).decode() for path in fs.find(folder)}


def after_first_transfer(monkeypatch, action):
    """Run `action`, as another client would, right after the first file was copied or renamed."""
    pending = [action]

    def patch(kind, method):
        original = getattr(kind, method)

        def transfer(*args, **options):
            result = original(*args, **options)
            if pending and result is not False:
                pending.pop()()
            return result

        monkeypatch.setattr(kind, method, transfer)

    for kind in (BucketFiles, TreeFiles):
        for method in ("put", "copy", "rename", "try_copy_group"):
            patch(kind, method)


@pytest.mark.parametrize("suffix", ["", "/*"])
def test_files_written_during_a_move_survive(fs, folder, target, monkeypatch, suffix):
    write(fs, folder, "a", "sub/b")
    late = {f"{folder}/a": b"overwritten", f"{folder}/new": b"new", f"{folder}/sub/new": b"sub/new"}
    after_first_transfer(monkeypatch, lambda: fs.pipe(late))
    fs.mv(folder + suffix, target, recursive=True)
    assert contents(fs, target) == {"a": "a", "sub/b": "sub/b"}
    assert contents(fs, folder) == {"a": "overwritten", "new": "new", "sub/new": "sub/new"}


def test_a_moved_directory_is_gone(fs, folder, target):
    write(fs, folder, "a", "sub/b")
    fs.mv(folder, target, recursive=True)
    assert contents(fs, target) == {"a": "a", "sub/b": "sub/b"}
    assert not fs.exists(folder)


@pytest.mark.parametrize("existing", [[], ["train/old"]])
def test_a_pattern_that_matches_the_target_leaves_it_alone(fs, folder, existing):
    write(fs, folder, "a", "sub/b", *existing)
    fs.mv(f"{folder}/*", f"{folder}/train/", recursive=True)
    assert contents(fs, folder) == {"train/a": "a", "train/sub/b": "sub/b"} | {
        name: name for name in existing
    }


def test_a_match_is_not_moved_into_itself(fs, folder):
    write(fs, folder, "a", "d/b")
    with pytest.raises(OSError, match=f"Errno {errno.EINVAL}"):
        fs.mv(f"{folder}/*", f"{folder}/d/e/", recursive=True)
    assert contents(fs, folder) == {"a": "a", "d/b": "d/b"}


def test_moving_a_directory_into_its_parent_changes_nothing(fs, folder):
    write(fs, folder, "s/a", "s/sub/b")
    fs.mv(f"{folder}/s", folder, recursive=True)
    fs.mv(f"{folder}/s/*", f"{folder}/s/", recursive=True)
    assert contents(fs, folder) == {"s/a": "s/a", "s/sub/b": "s/sub/b"}


@pytest.mark.parametrize("method", ["mv", "cp"])
def test_a_source_is_read_before_it_is_overwritten(fs, folder, method):
    write(fs, folder, "s/x", "s/s/x")
    getattr(fs, method)(f"{folder}/s/*", folder, recursive=True)
    remaining = {"s/s/x": "s/s/x"} if method == "cp" else {}
    assert contents(fs, folder) == {"x": "s/x", "s/x": "s/s/x"} | remaining


def test_lists_rotate_files(fs, folder):
    write(fs, folder, "0", "1")
    fs.mv([f"{folder}/0", f"{folder}/1"], [f"{folder}/1", f"{folder}/2"])
    assert contents(fs, folder) == {"1": "0", "2": "1"}


def test_lists_move_directories_with_their_contents(fs, folder, target):
    write(fs, folder, "d/a", "b")
    fs.mv([f"{folder}/d", f"{folder}/b"], [f"{target}/e", f"{target}/c"], recursive=True)
    assert (contents(fs, folder), contents(fs, target)) == ({}, {"e/a": "d/a", "c": "b"})


@pytest.mark.parametrize(
    ("sources", "targets"),
    [(["a/x", "b/x"], "c/"), (["a/x", "b/x"], ["b/x", "a/x"]), (["a/x", "b/x"], ["c"])],
    ids=["same-target", "swap", "too-few-targets"],
)
def test_a_move_that_would_lose_a_file_is_refused(fs, folder, sources, targets):
    write(fs, folder, *sources)
    targets = f"{folder}/{targets}" if isinstance(targets, str) else [f"{folder}/{name}" for name in targets]
    with pytest.raises(OSError, match=f"Errno {errno.EINVAL}"):
        fs.mv([f"{folder}/{name}" for name in sources], targets)
    assert contents(fs, folder) == {name: name for name in sources}


@pytest.mark.parametrize("as_list", [False, True])
def test_a_directory_keeps_its_name_in_the_target(fs, folder, as_list):
    write(fs, folder, "d/only/x", "t/x")
    fs.mv([f"{folder}/d/only"] if as_list else f"{folder}/d/*", f"{folder}/t", recursive=True)
    assert contents(fs, folder) == {"t/only/x": "d/only/x", "t/x": "t/x"}


def test_a_directory_in_a_list_needs_recursive(fs, folder):
    write(fs, folder, "a", "d/b")
    with pytest.raises(IsADirectoryError):
        fs.mv([f"{folder}/a", f"{folder}/d"], f"{folder}/e/")
    assert contents(fs, folder) == {"a": "a", "d/b": "d/b"}


def test_files_below_maxdepth_stay(fs, folder, target):
    write(fs, folder, "a", "b", "sub/c")
    fs.mv(folder, target, recursive=True, maxdepth=1)
    assert (contents(fs, folder), contents(fs, target)) == ({"sub/c": "sub/c"}, {"a": "a", "b": "b"})


def test_nothing_is_deleted_if_the_target_volume_is_missing(fs, folder):
    write(fs, folder, "a", "b")
    with pytest.raises(FileNotFoundError):
        fs.mv(f"{folder}/*", "no-such-volume/d/", recursive=True)
    assert contents(fs, folder) == {"a": "a", "b": "b"}


def test_objects_named_like_directories_are_moved(fs, store):
    bucket = store.create_bucket("markers")
    for name in ("d/empty/", "d/s", "d/s/", "d/s/a"):
        bucket.put(name, name.encode())
    fs.mv("markers/d", "markers/e", recursive=True)
    assert {entry.name: bucket.get(entry.name) for entry in bucket.list()} == {
        "e/empty/": b"d/empty/", "e/s": b"d/s", "e/s/": b"d/s/", "e/s/a": b"d/s/a",
    }  # fmt: skip


@pytest.mark.parametrize("name", ["d/s", "d/s/"])
def test_an_object_named_like_a_directory_is_refused_by_a_tree(fs, store, tree, name):
    bucket = store.create_bucket(f"twins-{next(NUMBERS)}")
    bucket.put_many({name: b"data", "d/s/a": b"a", "d/empty/": b""})
    with pytest.raises(IsADirectoryError):
        fs.mv(f"{bucket.name}/d", f"{tree.name}/e", recursive=True)
    assert (len(list(bucket.list())), tree.listdir()) == (3, [])
    bucket.delete(name)
    fs.mv(f"{bucket.name}/d", f"{tree.name}/e", recursive=True)
    assert (list(bucket.list()), tree.listdir("/e")) == ([], ["empty", "s"])


@pytest.mark.parametrize("name", ["d/./a", "d/../a"])
def test_object_names_that_a_tree_cannot_keep_apart_are_refused(fs, store, tree, name):
    bucket = store.create_bucket(f"dots-{next(NUMBERS)}")
    write(fs, bucket.name, "d/a", name)
    with pytest.raises(OSError, match=f"Errno {errno.EINVAL}"):
        fs.mv(f"{bucket.name}/d", f"{tree.name}/e", recursive=True)
    assert len(list(bucket.list())) == 2


def test_a_link_to_a_directory_is_moved_without_its_contents(fs, store, tree):
    write(fs, tree.name, "real/a", "d/b")
    tree.symlink("/real", "/d/link")
    store.create_bucket("no-links")
    with pytest.raises(OSError, match=f"Errno {errno.EOPNOTSUPP}"):
        fs.mv(f"{tree.name}/d", "no-links/d", recursive=True)
    fs.mv(f"{tree.name}/d/*", f"{tree.name}/e/", recursive=True)
    assert (tree.readlink("/e/link"), tree.listdir("/real"), tree.listdir("/d")) == ("/real", ["a"], [])


def test_links_to_files_leave_a_tree_as_files(fs, store, tree):
    write(fs, tree.name, "d/a")
    tree.link("/d/a", "/d/hard")
    tree.symlink("a", "/d/soft")
    fs.mv(f"{tree.name}/d", "unlinked/d", recursive=True)
    assert contents(fs, "unlinked/d") == {"a": "d/a", "hard": "d/a", "soft": "d/a"}
    assert tree.listdir() == []


@pytest.mark.parametrize("kind", ["bucket", "file_tree"])
def test_a_tree_file_that_changes_while_it_is_read_is_not_moved(fs, store, tree, monkeypatch, kind):
    other = getattr(store, f"create_{kind}")(f"other-{next(NUMBERS)}").name
    tree.write("/a", bytes(2 * MiB))
    original = blockstore.FileTree.open

    def open_and_change(*args, **options):
        with original(tree, "/a", "r+b") as file:
            file.seek(MiB + 1)
            file.write(b"x")
        return original(*args, **options)

    monkeypatch.setattr(blockstore.FileTree, "open", open_and_change)
    with pytest.raises(PreconditionFailed):
        fs.mv(f"{tree.name}/a", f"{other}/a")
    assert (tree.listdir(), fs.ls(other)) == (["a"], [])


@pytest.mark.parametrize("has_second_name", [False, True])
def test_unlink_with_an_outdated_etag_keeps_the_file(tree, has_second_name):
    tree.write("/a", b"old")
    if has_second_name:
        tree.link("/a", "/b")
    etag = tree.etag("/a")
    tree.write("/a", b"new")
    with pytest.raises(PreconditionFailed):
        tree.unlink("/a", if_etag=etag)
    assert tree.read("/a") == b"new"
    tree.unlink("/a", if_etag=tree.etag("/a"))
    assert not tree.exists("/a")


@pytest.mark.parametrize("link", ["link", "symlink"])
@pytest.mark.parametrize("size", [1, 200_000])
def test_move_into_a_tree_replaces_links(fs, store, folder, link, size):
    tree = store.create_file_tree(f"{folder.replace('/', '-')}-links")
    tree.write("/a", b"old")
    getattr(tree, link)("/a", "/b")
    fs.pipe({f"{folder}/a": b"A" * size, f"{folder}/b": b"B" * size})
    fs.mv(f"{folder}/*", f"{tree.name}/", recursive=True)
    assert (tree.listdir("/"), tree.read_many(["/a", "/b"])) == (["a", "b"], [b"A" * size, b"B" * size])
