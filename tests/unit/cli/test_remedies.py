"""Errors omit a generic next step after a message that gives the remedy, except in JSON."""

from __future__ import annotations

import json

import pytest

from blockstore import errors
from blockstore_cli import main
from blockstore_cli.output import print_error


@pytest.mark.parametrize(
    ("error", "is_shown"),
    [
        (errors.InvalidRequest("--offline requires --repair."), False),
        (errors.PreconditionFailed("The bucket is not empty."), False),
        (errors.etag_mismatch("The object has changed."), True),
        (errors.archived("bucket", "photos"), False),
        (
            errors.PermissionDenied("The user's key 'k' is accessible to others.").with_remedy(
                "Run: chmod 600 k"
            ),
            False,
        ),
        (errors.NotAStore("d", "it contains other files").with_remedy("Use an empty directory."), False),
        (errors.AlreadyExists("node at n:1").with_remedy("If that node is dead, pass `--replace 1`."), False),
        (errors.PermissionDenied("The role read may not write."), True),
        (errors.Unavailable("Node 1 is offline. It may have been removed."), True),
        (errors.AlreadyExists("object '1. Read me'"), True),
        (errors.first_copy_incomplete("bucket 'photos'"), True),
        (errors.other_kind("vm", "block", "bucket"), True),
        (errors.in_use("It is in use. Try again.", "Or pass --lazy."), True),
    ],
    ids=str,
)
def test_next_step_is_shown_only_where_it_helps(error, is_shown, capsys) -> None:
    print_error(error, as_json=False)
    assert capsys.readouterr().err.splitlines() == [str(error), *([error.next_step] if is_shown else [])]
    print_error(error, as_json=True)
    assert json.loads(capsys.readouterr().err)["next_step"] == error.next_step


def test_suggested_option_ends_the_error(capsys) -> None:
    assert main.run(["df", "--stores"]) == 64
    assert capsys.readouterr().err.replace("'", "").rstrip().endswith("--store?")
    assert main.run(["df", "--stores", "--json"]) == 64
    assert "df --help" in json.loads(capsys.readouterr().err)["next_step"]
