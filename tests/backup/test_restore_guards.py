"""Backup commands neither substitute another version silently nor act on more than the user named."""

from __future__ import annotations

import pytest

from tests.backup.conftest import damage
from tests.backup.test_rebuild_coverage import Site, command, site

__all__ = ["command", "site"]


@pytest.mark.parametrize(("damaged", "code", "value"), [(1, 74, "1"), (0, 0, "2")])
def test_restore_fails_if_a_newer_version_is_damaged(site: Site, damaged: int, code: int, value: str) -> None:
    site.back_up(docs=b"1")
    site.back_up(docs=b"2")
    files = site.version_files("docs")
    damage(files[damaged])
    line = ("backup", "restore", site.path, "docs:x", "-")
    assert site.command(*line, code=code).out == value
    assert site.command(*line, "--at", files[1 - damaged].name).out == value
