"""Parsing of the configuration file: encodings, line endings and typing mistakes."""

from __future__ import annotations

import codecs

import pytest

from blockstore.client.config_parser import parse_config

TEXT = 'store = "./dätä"\ncredentials = "~/c.pem"\n'
MEANT = {"store": "./dätä", "credentials": "~/c.pem"}


@pytest.mark.parametrize(
    "content",
    [
        TEXT.encode(),
        TEXT.encode("utf-8-sig"),
        TEXT.encode("utf-16"),
        codecs.BOM_UTF16_BE + TEXT.encode("utf-16-be"),
        TEXT.encode("utf-32"),
        TEXT.replace("\n", "\r\n").encode(),
        TEXT.replace("\n", "\r").encode(),
    ],
    ids=["utf-8", "mark", "utf-16", "utf-16-be", "utf-32", "windows", "old mac"],
)
def test_encodings_and_line_endings_are_accepted(content: bytes) -> None:
    assert parse_config(content) == MEANT


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("store = /srv/data", 'line 1 .*store = "/srv/data"'),
        ("\nstore = /srv/data  # ours", 'line 2 .*store = "/srv/data"'),
        ("store: ./data", 'line 1 .*store = "./data"'),
        ("store = “/srv/data”", 'line 1 .*store = "/srv/data"'),
        ('store = "/srv/data', 'line 1 .*store = "/srv/data"'),
        ('store = "C:\\data"', r"line 1 .*store = 'C:\\data'"),
        ("store = 7", 'line 1: .*store = "7"'),
        ('store = "a"\nstore = "b"', "line 2 .*store.* second"),
        ('# ours\nStore = "a"', "line 2: .*Store.* store$"),
        ('[default]\nstore = "a"', "line 1: .*default.* store and credentials"),
        ("./data", 'line 1 .*store = "./data"'),
    ],
)
def test_error_names_line_and_fix(text: str, said: str) -> None:
    with pytest.raises(ValueError, match=said):
        parse_config(text.encode())


@pytest.mark.parametrize("encoding", ["latin-1", "utf-16-le"])
def test_other_encoding_without_bom_is_rejected(encoding: str) -> None:
    with pytest.raises(ValueError, match="UTF-8"):
        parse_config(f"# ours\n{TEXT}".encode(encoding))
