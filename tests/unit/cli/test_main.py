"""Command-line parsing, help texts, error messages and exit codes."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path

import click
import pytest

from blockstore.errors import InvalidRequest, NotFound
from blockstore_cli import main
from blockstore_cli.settings import CliSettings


def every_command() -> list[tuple[str, ...]]:
    paths: list[tuple[str, ...]] = []

    def visit(command: click.Command, path: tuple[str, ...]) -> None:
        paths.append(path)
        if isinstance(command, click.Group):
            context = click.Context(command)
            for name in command.list_commands(context):
                below = command.get_command(context, name)
                assert below is not None
                visit(below, (*path, name))

    visit(main.root, ())
    return paths


@pytest.fixture(autouse=True)
def nothing_configured(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.delenv("BLOCKSTORE", raising=False)
    monkeypatch.delenv("BLOCKSTORE_CREDENTIALS", raising=False)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))


@pytest.mark.parametrize("path", every_command(), ids=" ".join)
def test_help_has_usage_and_example(path: tuple[str, ...], capsys: pytest.CaptureFixture[str]) -> None:
    assert main.run([*path, "--help"]) == 0
    text = capsys.readouterr().out
    assert text.startswith(f"Usage: {' '.join(('blockstore', *path))}")
    if "Commands:" not in text:
        assert f"Example:\n    blockstore {' '.join(path)}" in text
        assert "--json" in text


@pytest.mark.parametrize("path", every_command(), ids=" ".join)
def test_command_list_is_not_truncated(
    path: tuple[str, ...], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """On a terminal of 80 columns, where a sentence may take several lines."""
    monkeypatch.setenv("COLUMNS", "80")
    assert main.run([*path, "--help"]) == 0
    text = capsys.readouterr().out
    listed = text.partition("\nCommands:\n")[2].partition("\n\n")[0].rstrip()
    assert max(map(len, ["", *listed.splitlines()])) <= 80
    for command in re.split(r"\n(?=  \S)", listed):
        assert command.endswith(".") or not listed, command
        assert "..." not in command


SENSELESS = {
    "frobnicate": "blockstore",
    "bucket frobnicate": "blockstore bucket",
    "bucket create": "blockstore bucket create",
    "ls --frob": "blockstore ls",
    "node show x": "blockstore node show",
    "get b:x --start -1": "blockstore get",
    "get b:x --start 1e3": "blockstore get",
    "put x": "blockstore put",
    "ls b extra": "blockstore ls",
    "dev --nodes 0": "blockstore dev",
    "dev --port 80": "blockstore dev",
    "bench --objects 3": "blockstore bench",
    "cluster init d --bus-port 70000": "blockstore cluster init",
    "completion tcsh": "blockstore completion",
}


@pytest.mark.parametrize("line", SENSELESS)
def test_usage_error_prints_message_and_help_hint(line: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main.run(line.split()) == 64
    captured = capsys.readouterr()
    sentence, next_step = captured.err.splitlines()
    assert sentence.endswith((".", ")"))
    assert (captured.out, next_step) == ("", f"See `{SENSELESS[line]} --help`.")
    assert main.run([*line.split(), "--json"]) == 64
    captured = capsys.readouterr()
    facts = {"error": "InvalidRequest", "message": sentence, "next_step": next_step}
    assert (captured.out, json.loads(captured.err)) == ("", facts)


@pytest.mark.parametrize("option", ["--store", "--credentials"])
def test_empty_option_value_is_rejected(
    option: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("BLOCKSTORE", str(tmp_path))
    assert main.run(["rm", "-r", "b:", "--yes", option, ""]) == 64
    assert re.search(f"{option}': .*empty", capsys.readouterr().err)


def test_missing_store_error_mentions_environment_variable(capsys: pytest.CaptureFixture[str]) -> None:
    assert main.run(["ls"]) == InvalidRequest.exit_code
    assert "BLOCKSTORE" in capsys.readouterr().err


@pytest.mark.parametrize(
    "line", [["--json", "ls", "photos"], ["ls", "--json", "photos"], ["ls", "photos", "--json"]]
)
def test_json_option_works_anywhere_and_covers_errors(
    line: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert main.run(line) == 64
    captured = capsys.readouterr()
    assert captured.out == ""
    assert json.loads(captured.err)["error"] == "InvalidRequest"


def test_missing_store_directory_is_not_created(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main.run(["--store", str(tmp_path / "typo"), "ls"]) == 66
    assert "not exist" in capsys.readouterr().err
    assert not (tmp_path / "typo").exists()


def test_ctrl_c_is_130_without_a_traceback(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def interrupted(self: CliSettings, *, create: bool = False) -> object:
        raise KeyboardInterrupt

    monkeypatch.setattr(CliSettings, "open", interrupted)
    assert main.run(["ls"]) == 130
    assert "Traceback" not in capsys.readouterr().err


def test_ctrl_c_while_something_is_imported_is_130_as_well(tmp_path: Path) -> None:
    """Importing a dataclass executes a string, which is where Python takes note of Ctrl-C."""
    (tmp_path / "interrupted.py").write_text("""
from blockstore_cli import main
def run(arguments):
    try:
        exec("raise KeyboardInterrupt")
    except KeyboardInterrupt:
        return main.EXIT_INTERRUPTED
main.run = run
main.main()
""")
    done = subprocess.run([sys.executable, "-m", "interrupted"], cwd=tmp_path, check=False)
    assert done.returncode == 130


def test_store_error_prints_message_and_next_step(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def missing(self: CliSettings, *, create: bool = False) -> object:
        raise NotFound("bucket 'photos'")

    monkeypatch.setattr(CliSettings, "open", missing)
    assert main.run(["ls", "photos"]) == 66
    assert capsys.readouterr().err == f"""{NotFound("bucket 'photos'")}\n{NotFound("bucket").next_step}\n"""


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_completion_scripts_are_for_our_command(shell: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main.run(["completion", shell]) == 0
    assert "_BLOCKSTORE_COMPLETE" in capsys.readouterr().out


def test_copying_needs_a_bucket(capsys: pytest.CaptureFixture[str]) -> None:
    assert main.run(["cp", "-r", "a", "b"]) == 64
    assert "'a' and 'b'" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("line", "meant"),
    [
        ("status", "`blockstore cluster status` or `blockstore mirror status`"),
        ("scrub --wait", "`blockstore cluster scrub`"),
        ("bucket ls", "`blockstore bucket list`"),
        ("block snapshot rm d s", "`blockstore block snapshot delete`"),
        ("snapsot list", "`blockstore snapshot`"),
        ("rename a:x a:y", "`blockstore mv`"),
    ],
)
def test_unknown_command_gets_suggestion(line: str, meant: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main.run(line.split()) == 64
    assert capsys.readouterr().err.splitlines()[1].endswith(f" {meant}?")


@pytest.mark.parametrize("line", ["ls -h", "du -h"])
def test_h_alone_asks_for_help(line: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main.run(line.split()) == 0
    assert capsys.readouterr().out.startswith(f"Usage: blockstore {line[:2]}")


@pytest.mark.parametrize("option", ["--dry-run", "--delete", "--checksum"])
def test_recursive_options_require_r(option: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main.run(["cp", __file__, "b:x", option]) == 64
    assert re.match(f"{option} .* -r", capsys.readouterr().err)
