"""A `home.json` that cannot be understood is not taken for an absent one."""

import pytest

import blockstore
from blockstore.errors import NotAStore, UnknownFormat


@pytest.fixture
def directories(tmp_path):
    paths = [tmp_path / "a", tmp_path / "b"]
    with blockstore.open(paths) as store:
        store.create_bucket("photos").put("cat", b"meow")
    return paths


def test_damaged_record_is_replaced_only_if_all_directories_are_named(directories):
    (directories[0] / "home.json").write_text('{"vers')
    with pytest.raises(NotAStore):
        blockstore.open(directories[0])
    for location in (directories, directories[0]):
        with blockstore.open(location) as store:
            assert store.bucket("photos").get("cat") == b"meow"


def test_record_of_a_later_release_is_kept(directories):
    record = directories[0] / "home.json"
    record.write_text('{"version": 2}')
    with pytest.raises(UnknownFormat):
        blockstore.open(directories)
    assert record.read_text() == '{"version": 2}'
