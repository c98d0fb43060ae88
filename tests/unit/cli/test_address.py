from __future__ import annotations

import pytest

from blockstore.errors import InvalidRequest
from blockstore_cli.address import (
    ObjectAddress,
    is_object_address,
    object_basename,
    parse_object_address,
    parse_writable_address,
    resolve_destination,
)


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("photos", ObjectAddress("photos")),
        ("photos:", ObjectAddress("photos")),
        ("photos:2026/cat.jpg", ObjectAddress("photos", "2026/cat.jpg")),
        ("photos@before:2026/cat.jpg", ObjectAddress("photos", "2026/cat.jpg", "before")),
        ("photos@before", ObjectAddress("photos", "", "before")),
        # Only the first colon counts: names hold any text.
        ("photos:a:b@c", ObjectAddress("photos", "a:b@c")),
    ],
)
def test_address_parses_into_bucket_snapshot_and_name(text: str, address: ObjectAddress) -> None:
    assert parse_object_address(text) == address


@pytest.mark.parametrize("text", ["", ":name", "@snapshot:name", "photos@:name"])
def test_address_without_bucket_is_rejected(text: str) -> None:
    with pytest.raises(InvalidRequest, match="BUCKET:NAME"):
        parse_object_address(text)


def test_required_name_must_be_present() -> None:
    with pytest.raises(InvalidRequest, match="photos:NAME"):
        parse_object_address("photos", name_needed=True)


def test_snapshots_are_not_written_to() -> None:
    with pytest.raises(InvalidRequest, match="read-only"):
        parse_writable_address("photos@before:x")


@pytest.mark.parametrize(
    ("text", "in_store"),
    [
        ("photos:x", True),
        ("photos:", True),
        ("photos:2026/12:30.jpg", True),
        ("photos", False),
        ("./a:b", False),
        ("/a/b:c", False),
        ("a/b:c", False),
    ],
)
def test_an_argument_with_a_slash_before_its_colon_is_a_path(text: str, in_store: bool) -> None:
    assert is_object_address(text) is in_store


@pytest.mark.parametrize(
    ("target", "name"),
    [
        ("docs:2026/", "2026/a.txt"),
        ("docs:", "a.txt"),
        ("docs", "a.txt"),
        ("docs:2026", "2026"),
        ("docs:x/y/", "x/y/a.txt"),
    ],
)
def test_a_slash_at_the_end_of_a_destination_means_a_folder(target: str, name: str) -> None:
    assert resolve_destination(target, "a.txt") == ObjectAddress("docs", name)


def test_an_object_may_be_called_like_a_folder() -> None:
    assert resolve_destination("docs:2026/", "a.txt", exact=True) == ObjectAddress("docs", "2026/")
    assert resolve_destination("docs:2026/", "", exact=True) == ObjectAddress("docs", "2026/")
    with pytest.raises(InvalidRequest, match="folder"):
        resolve_destination("docs:2026/", "")
    assert (object_basename("x/2026/"), object_basename("x/a"), object_basename("a")) == ("2026/", "a", "a")


@pytest.mark.parametrize(
    ("text", "meant"),
    [("photos/train", "photos:train"), ("photos@v1/train/", "photos@v1:train/")],
)
def test_slash_instead_of_colon_gets_suggestion(text: str, meant: str) -> None:
    with pytest.raises(InvalidRequest, match=f" {meant}\\."):
        parse_object_address(text)
