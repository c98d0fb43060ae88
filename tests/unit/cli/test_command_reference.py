"""The help texts are complete, and the generated command reference is current."""

from __future__ import annotations

import re
import runpy

import click
import pytest

from blockstore_cli import main
from tests.support.paths import ROOT

GENERATOR = runpy.run_path(str(ROOT / "docs" / "generate_commands.py"))


def test_committed_page_is_current() -> None:
    committed = GENERATOR["PAGE"].read_text(encoding="utf-8")
    assert committed == GENERATOR["render_page"](), "Run `python docs/generate_commands.py`."


def test_page_omits_hidden_options() -> None:
    page = GENERATOR["render_page"]()
    assert "`--web HOST:PORT`" in page
    assert "--watched" not in page


def test_every_command_and_visible_option_has_help() -> None:
    missing: list[str] = []
    for path, command in GENERATOR["walk"](main.root, "blockstore"):
        if not command.help:
            missing.append(path)
        missing += [
            f"{path} {option.opts[0]}"
            for option in command.params
            if isinstance(option, click.Option) and not option.hidden and not option.help
        ]
    assert missing == []


def test_every_command_is_in_exactly_one_topic() -> None:
    assert sorted(name for names in main.TOPICS.values() for name in names) == sorted(main.COMMANDS)


def test_root_help_lists_commands_by_topic(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    assert main.run(["--help"]) == 0
    text = capsys.readouterr().out
    for topic, names in main.TOPICS.items():
        section = text.partition(f"\n{topic}:\n")[2].partition("\n\n")[0]
        assert tuple(re.findall(r"^  (\S+)", section, re.MULTILINE)) == names
        assert max(map(len, section.splitlines())) <= 80
    introduction = text.partition("Options:")[0]
    assert all(kind in introduction for kind in ("buckets", "file trees", "block devices"))
