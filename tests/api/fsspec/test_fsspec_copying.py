"""`cp`, `get`, `put`, mappers and transactions never drop or replace a file silently."""

from __future__ import annotations

import errno
import pickle

import pytest
from fsspec.implementations.local import LocalFileSystem

from blockstore.errors import InvalidRequest
from tests.api.fsspec.test_fsspec_moving import contents, write


@pytest.fixture(params=["cp", "get", "put"])
def transfer(request, fs, folder, tmp_path):
    """The method, the directory with the sources, the target directory, and a function that reads it."""
    local = LocalFileSystem(auto_mkdir=True), str(tmp_path)
    source_fs, source = local if request.param == "put" else (fs, folder)
    target_fs, target = local if request.param == "get" else (fs, folder)
    write(source_fs, source, "x/a", "y/a", "y/s/b")
    return getattr(fs, request.param), source, f"{target}/e", lambda: contents(target_fs, f"{target}/e")


def test_collisions_and_unequal_lists_are_refused_first(transfer):
    copy, source, target, read = transfer
    files = [f"{source}/x/a", f"{source}/y/a"]
    for sources, targets, recursive in [
        ([f"{source}/x", f"{source}/y"], f"{target}/", True),
        (files, f"{target}/", False),
        (files, [f"{target}/a"] * 2, False),
        (files, [f"{target}/a"], False),
        (files[:1], [f"{target}/a", f"{target}/b"], False),
    ]:
        with pytest.raises(OSError, match=rf"Errno {errno.EINVAL}"):
            copy(sources, targets, recursive=recursive)
        assert read() == {}


def test_a_listed_directory_is_copied_with_its_contents(transfer):
    copy, source, target, read = transfer
    copy([f"{source}/y"], [target], recursive=True)
    assert read() == {"a": "y/a", "s/b": "y/s/b"}


def test_a_directory_with_one_file_gives_a_directory(transfer):
    copy, source, target, read = transfer
    copy(f"{source}/y", target, recursive=True, maxdepth=1)
    assert read() == {"a": "y/a"}


@pytest.mark.parametrize("method", ["cp", "mv"])
def test_a_directory_does_not_overwrite_a_file(fs, folder, method):
    write(fs, folder, "d/a", "d/s/b", "e")
    try:
        getattr(fs, method)(f"{folder}/d", f"{folder}/e", recursive=True, maxdepth=1)
    except OSError:  # a tree cannot have both `e` and `e/a`
        assert fs.cat_file(f"{folder}/d/a") == b"d/a"
    assert fs.cat_file(f"{folder}/e") == b"e"


def test_cp_orders_a_chain_and_refuses_a_swap(fs, folder):
    write(fs, folder, "a", "b")
    a, b, c = (f"{folder}/{name}" for name in "abc")
    with pytest.raises(OSError, match=rf"Errno {errno.EINVAL}"):
        fs.cp([a, b], [b, a])
    fs.cp([a, b], [b, c])
    assert contents(fs, folder) == {"a": "a", "b": "a", "c": "b"}


@pytest.mark.parametrize("to_list", [False, True])
def test_a_recursive_cp_skips_a_missing_source_only_on_request(fs, folder, to_list):
    write(fs, folder, "a")
    sources = [f"{folder}/a", f"{folder}/gone"]
    target = [f"{folder}/e/a", f"{folder}/e/gone"] if to_list else f"{folder}/e/"
    with pytest.raises(FileNotFoundError):
        fs.cp(sources, target, recursive=True)
    assert list(contents(fs, folder)) == ["a"]
    fs.cp(sources, target, recursive=True, on_error="ignore")
    assert list(contents(fs, folder)) == ["a", "e/a"]


def test_a_recursive_put_refuses_to_omit_a_linked_directory(fs, folder, tmp_path):
    write(LocalFileSystem(auto_mkdir=True), str(tmp_path), "source/f", "other/g")
    (tmp_path / "source/link").symlink_to("../other")
    source = str(tmp_path / "source")
    for sources, targets, maxdepth in [
        (source, folder, None),
        (source, folder, 2),
        ([source], [folder], None),
        (f"{tmp_path}/s*", folder, None),
    ]:
        with pytest.raises(InvalidRequest, match="source/link"):
            fs.put(sources, targets, recursive=True, maxdepth=maxdepth)
        assert contents(fs, folder) == {}
    fs.put(source, f"{folder}/shallow", recursive=True, maxdepth=1)
    fs.put(f"{source}/link", f"{folder}/named", recursive=True)
    fs.put(f"{source}/*", f"{folder}/matched/", recursive=True)
    assert list(contents(fs, folder)) == ["matched/f", "matched/link/g", "named/g", "shallow/f"]


def test_get_of_a_listed_directory_stays_inside_its_target(fs, store, tmp_path):
    store.create_bucket("dots").put("d/../outside", b"")
    with pytest.raises(InvalidRequest):
        fs.get(["dots/d"], [str(tmp_path / "target")], recursive=True)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("key", ["a[1]", "a[12]", "a*"])
def test_mapper_keys_are_not_patterns(fs, folder, key):
    write(fs, folder, "a1")
    mapper = pickle.loads(pickle.dumps(fs.get_mapper(folder)))
    for method in (mapper.__getitem__, mapper.__delitem__):
        with pytest.raises(KeyError):
            method(key)
    assert mapper.pop(key, None) is None
    assert mapper.getitems([key, "a1"], on_error="omit") == {"a1": b"a1"}
    fs.get_mapper(f"{folder}/{key}").clear()
    assert dict(mapper) == {"a1": b"a1"}


def test_rm_takes_a_bracket_with_one_character_literally(fs, folder):
    write(fs, folder, "run1/a", "x[1]y", "x1y", "z*")
    for path in ("run[1]", "run[1]/*"):
        with pytest.raises(FileNotFoundError):
            fs.rm(f"{folder}/{path}", recursive=True)
    fs.rm([f"{folder}/x[1]*", f"{folder}/z[*]"])
    assert list(contents(fs, folder)) == ["run1/a", "x1y"]


def test_a_path_with_a_pending_write_is_refused(fs, folder):
    write(fs, folder, "d/tmp", "other")
    pending, other = f"{folder}/d/tmp", f"{folder}/other"
    with fs.transaction:
        fs.pipe(pending, b"new")
        for method in (fs.mv, fs.cp):
            for source, target in [(pending, other), (other, pending), (f"{folder}/d", f"{folder}/e")]:
                with pytest.raises(InvalidRequest):
                    method(source, target, recursive=True)
        for path in (pending, f"{folder}/d", f"{folder}/d/t*"):
            with pytest.raises(InvalidRequest):
                fs.rm(path, recursive=True)
        with pytest.raises(InvalidRequest):
            fs.get_mapper(folder).pop("d/tmp")
        fs.mv(other, f"{folder}/d/moved")
    assert contents(fs, folder) == {"d/tmp": "new", "d/moved": "other"}
