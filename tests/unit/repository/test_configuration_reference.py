"""The configuration reference matches the settings that the code accepts."""

from __future__ import annotations

import re

from blockstore.client.config_parser import parse_config
from blockstore.client.location import VARIABLES
from tests.support.paths import ROOT

PAGE = (ROOT / "docs" / "reference" / "configuration.md").read_text()


def test_table_lists_exactly_the_accepted_variables() -> None:
    listed = re.findall(r"^\| `(BLOCKSTORE\w*)` \|", PAGE, re.MULTILINE)
    assert sorted(listed) == sorted(["BLOCKSTORE", *VARIABLES])


def test_example_config_file_is_accepted() -> None:
    (example,) = re.findall(r"^```toml\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
    assert set(parse_config(example.encode())) == {"store", "credentials"}
