"""Filter rules and file lists, compared with recorded rsync results."""

from __future__ import annotations

import pytest

from blockstore.errors import InvalidRequest
from blockstore.sync.filter_rules import PathFilter, parse_rule
from tests.unit.sync.rsync_cases import NAMES, cases

FOLDERS = {name[: at + 1] for name in NAMES for at, char in enumerate(name) if char == "/"}
FILES = {name for name in NAMES if not name.endswith("/")}


def excluded_names(selection: PathFilter) -> list[str]:
    """Return the excluded names, descending the tree as a copy does."""

    def is_taken(name: str) -> bool:
        above = [name[:at] for at, char in enumerate(name[:-1]) if char == "/"]
        return all(selection.includes(folder, is_folder=True) for folder in above) and selection.includes(
            name.rstrip("/"), is_folder=name.endswith("/")
        )

    assert all(selection.reaches(name) == is_taken(name) for name in FILES)
    return sorted(name for name in FOLDERS | FILES if not is_taken(name))


@pytest.mark.parametrize(("rules", "names"), cases(), ids=" ".join)
def test_rules_match_rsync(rules: list[str], names: list[str]) -> None:
    if "\\" in rules[0] and not rules[0].startswith("- ["):
        with pytest.raises(InvalidRequest, match="backslash"):
            PathFilter(rules)
    else:
        assert excluded_names(PathFilter(rules)) == names


def test_brackets_match_special_characters() -> None:
    assert excluded_names(PathFilter(["- a[*]b", "- back[\\\\]slash"])) == ["a*b", "back\\slash"]


@pytest.mark.parametrize("pattern", ["/é/é", "/e\u0301/é", "e\u0301/?", "[e\u0301]/*", "./é/é"])
@pytest.mark.parametrize("name", ["é/é", "e\u0301/e\u0301", "é/e\u0301"])
def test_accents_match_however_they_are_composed(pattern: str, name: str) -> None:
    selection = PathFilter([f"- {pattern}"])
    assert (selection.reaches(name), selection.reaches("ü/ü")) == (False, True)


def test_file_list_selects_names_and_descendants() -> None:
    everything = sorted(FOLDERS | FILES)

    def taken(names: list[str], *rules: str) -> list[str]:
        return [name for name in everything if name not in excluded_names(PathFilter(rules, names))]

    assert taken(["foo", "gone"]) == ["foo"]
    assert taken(["./dir//sub/deep", "/other/foo"]) == [
        "dir/", "dir/sub/", "dir/sub/deep/", "dir/sub/deep/foo", "other/", "other/foo/", "other/foo/bar",
    ]  # fmt: skip
    assert taken([]) == []
    assert taken(["."]) == everything
    assert taken(["dir/sub", "foo"], "- *.o", "- /dir", "- /foo") == [
        "dir/", "dir/sub/", "dir/sub/deep/", "dir/sub/deep/foo", "dir/sub/foo",
    ]  # fmt: skip


@pytest.mark.parametrize("rule", ["", "x", "-x", "- ", "exclude x"])
def test_malformed_rule_is_rejected(rule: str) -> None:
    with pytest.raises(InvalidRequest, match="'- PATTERN'"):
        PathFilter([rule])


def test_a_pattern_longer_than_any_name_is_refused() -> None:
    parse_rule("- " + "[" * 1_024)
    with pytest.raises(InvalidRequest, match="1,024"):
        parse_rule("- " + "[" * 1_025)


def test_file_list_cannot_escape_directory() -> None:
    with pytest.raises(InvalidRequest, match=r"a/\.\./\.\./b"):
        PathFilter(names=["a/../../b"])


def test_question_mark_matches_one_multibyte_character() -> None:
    assert not PathFilter(["- ?"]).includes("ü", is_folder=False)
    assert not PathFilter(["- a?c"]).includes("a\udcffc", is_folder=False)


def test_many_stars_match_quickly() -> None:
    assert PathFilter(["- " + "*a" * 30 + "*b"]).includes("a" * 250, is_folder=False)


@pytest.mark.parametrize("star", ["*", "**", "*?**"])
def test_patterns_with_many_stars_do_not_backtrack(star: str) -> None:
    """A backtracking matcher needs years for these, so the test would time out."""
    rule = parse_rule("- " + f"{star}a" * 30 + "[b]")
    assert not rule.matches("dir/" + "a" * 1_000, is_folder=False)
    assert rule.matches("dir/" + "a" * 1_000 + "b", is_folder=False)
