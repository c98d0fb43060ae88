"""File names that contain `*`, `?` or `[` must not be confused with the files that they match."""

from __future__ import annotations

import fsspec
import pytest

from blockstore.errors import InvalidRequest


@pytest.fixture(params=["img[1].jpg", "img?.jpg", "img*.jpg"])
def name(request, fs, folder):
    """The name of a file that, read as a pattern, matches its neighbour `img1.jpg`."""
    fs.pipe({f"{folder}/{request.param}": b"literal", f"{folder}/img1.jpg": b"neighbour"})
    return request.param


def contents(fs, folder):
    return {path.removeprefix(f"{folder}/"): fs.cat_file(path) for path in fs.find(folder)}


def test_rm_file_never_expands_a_pattern(fs, folder, name):
    fs.rm_file(f"{folder}/{name}")
    with pytest.raises(FileNotFoundError):
        fs.rm_file(f"{folder}/{name}")
    assert contents(fs, folder) == {"img1.jpg": b"neighbour"}


@pytest.mark.parametrize("recursive", [False, True])
@pytest.mark.parametrize("as_list", [False, True])
def test_rm_prefers_an_existing_name(fs, folder, name, recursive, as_list):
    fs.rm([f"{folder}/{name}"] if as_list else f"{folder}/{name}", recursive=recursive)
    assert contents(fs, folder) == {"img1.jpg": b"neighbour"}


def test_cat_cp_and_mv_prefer_an_existing_name(fs, folder, name):
    assert fs.cat(f"{folder}/{name}") == fs.get_mapper(folder)[name] == b"literal"
    assert fs.expand_path(f"{folder}/{name}") == [f"{folder}/{name}"]
    fs.cp(f"{folder}/{name}", f"{folder}/copied")
    fs.mv(f"{folder}/{name}", f"{folder}/moved")
    assert contents(fs, folder) == {"img1.jpg": b"neighbour", "copied": b"literal", "moved": b"literal"}


def test_get_and_put_prefer_an_existing_name(fs, folder, name, tmp_path):
    fs.get(f"{folder}/{name}", str(tmp_path / name))
    assert (tmp_path / name).read_bytes() == b"literal"
    (tmp_path / "img1.jpg").write_bytes(b"local neighbour")
    fs.put(str(tmp_path / name), f"{folder}/uploaded")
    assert fs.cat_file(f"{folder}/uploaded") == b"literal"


def test_a_pattern_is_expanded_if_no_file_has_its_name(fs, folder):
    fs.pipe({f"{folder}/img{n}.jpg": b"" for n in range(3)})
    fs.rm(f"{folder}/img[12].*")
    assert list(contents(fs, folder)) == ["img0.jpg"]


@pytest.mark.parametrize("recursive", [False, True])
@pytest.mark.parametrize("name", ["model[fp16]", "scan[12].png", "model[0-9]/a"])
def test_brackets_alone_are_literal(fs, folder, tmp_path, name, recursive):
    files = {"model1/a": b"1", "model6": b"6", "scan1.png": b"s"}
    fs.pipe({f"{folder}/{path}": data for path, data in files.items()})
    (tmp_path / "scan1.png").touch()
    path = f"{folder}/{name}"
    for call in (
        lambda: fs.rm(path, recursive=recursive),
        lambda: fs.mv(path, f"{folder}/to/", recursive=recursive),
        lambda: fs.mv([path], f"{folder}/to/", recursive=recursive),
        lambda: fs.cp(path, f"{folder}/to/", recursive=recursive),
        lambda: fs.get(path, f"{tmp_path}/to/", recursive=recursive),
        lambda: fs.put(str(tmp_path / name), f"{folder}/to/", recursive=recursive),
        lambda: fs.cat(path),
    ):
        with pytest.raises(FileNotFoundError):
            call()
    mapper = fsspec.FSMap(folder, fs)  # `fsspec.get_mapper` returns this class.
    assert mapper.pop(name, b"missing") == b"missing"
    with pytest.raises(KeyError):
        del mapper[name]
    fsspec.FSMap(path, fs).clear()
    assert contents(fs, folder) == files
    assert fs.glob(f"{folder}/scan[12].png") == [f"{folder}/scan1.png"]


@pytest.mark.parametrize("method", ["cp", "mv"])
def test_a_recursive_transfer_fails_if_one_pattern_has_no_match(fs, folder, method):
    fs.pipe(f"{folder}/a", b"")
    with pytest.raises(FileNotFoundError):
        getattr(fs, method)([f"{folder}/a", f"{folder}/missing*"], f"{folder}/d/", recursive=True)
    assert list(contents(fs, folder)) == ["a"]


def test_an_existing_directory_in_a_pattern_is_literal(fs, folder):
    fs.pipe({f"{folder}/{path}": b"" for path in ("run[1]/a.tmp", "run[1]/b", "run1/a.tmp")})
    fs.rm(f"{folder}/run[1]/*.tmp")
    assert list(contents(fs, folder)) == ["run1/a.tmp", "run[1]/b"]


def test_the_matches_of_a_pattern_are_not_expanded_again(fs, folder):
    fs.pipe({f"{folder}/d/{path}": path.encode() for path in ("[a]x/1", "ax/2", "bbbx")})
    fs.cp(f"{folder}/d/???x", f"{folder}/e/", recursive=True)
    assert contents(fs, f"{folder}/e") == {"[a]x/1": b"[a]x/1", "bbbx": b"bbbx"}


def test_a_dangling_link_is_an_existing_name(fs, store):
    tree = store.create_file_tree("links")
    tree.write("/img1.jpg", b"neighbour")
    tree.symlink("missing", "/img[1].jpg")
    fs.rm("links/img[1].jpg")
    assert tree.listdir() == ["img1.jpg"]


def test_get_writes_nothing_outside_its_target(fs, store, tmp_path):
    store.create_bucket("dots").put("d/../outside", b"")
    with pytest.raises(InvalidRequest):
        fs.get("dots/d/", str(tmp_path / "target"), recursive=True)
    assert list(tmp_path.iterdir()) == []
