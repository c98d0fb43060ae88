"""The command-line entry point."""

from __future__ import annotations

import sys
from pathlib import Path

import click
import pytest

import blockstore
from blockstore_cli import main, start
from tests.support.command_start import record_start


def test_ctrl_c_during_import_prints_no_traceback(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    class Interrupting:
        def find_spec(self, name: str, *_: object) -> None:
            if name == "blockstore_cli.main":
                raise KeyboardInterrupt

    monkeypatch.delitem(sys.modules, "blockstore_cli.main", raising=False)
    monkeypatch.setattr(sys, "meta_path", [Interrupting(), *sys.meta_path])
    with pytest.raises(SystemExit) as ended:
        start.main()
    assert ended.value.code == 130
    assert capsys.readouterr().err == "Interrupted.\n"


def test_entry_point_runs_command(monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr(sys, "argv", ["blockstore", "--version"])
    with pytest.raises(SystemExit) as ended:
        start.main()
    assert ended.value.code == 0
    assert "blockstore" in capfd.readouterr().out


@pytest.mark.parametrize("name", main.COMMANDS)
def test_listed_summary_is_that_of_the_command(name: str) -> None:
    command = main.root.get_command(click.Context(main.root), name)
    assert command is not None
    assert main.COMMANDS[name].summary == command.get_short_help_str()


def test_help_imports_no_command_and_no_client() -> None:
    modules = record_start("--help").modules
    assert not modules & {"trio", "cryptography", "msgspec", "ssl", "blockstore.api.store"}
    assert not modules & {
        f"blockstore_cli.{entry.definition.partition(':')[0]}" for entry in main.COMMANDS.values()
    }


def test_collector_is_paused_during_imports_and_runs_during_a_command(tmp_path: Path) -> None:
    with blockstore.open(tmp_path) as store:
        store.create_bucket("docs").put("a", b"1")
    is_collecting = record_start("stat", "docs:a", "--store", str(tmp_path)).is_collecting
    assert not is_collecting["click"]
    assert not is_collecting["blockstore_cli.files.objects"]
    assert is_collecting["blockstore.daemon.embedded"]
