"""The command-line entry point."""

from __future__ import annotations

import atexit
import gc
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

import blockstore
from blockstore_cli import main, start, startup_gc
from tests.support.command_start import record_start


@pytest.fixture(autouse=True)
def keep_exit_code_of_pytest() -> Iterator[None]:
    """Remove the exit handler of `start.main`, which would end this process with code 0."""
    yield
    atexit.unregister(start._skip_teardown)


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


def test_collector_is_paused_during_imports(tmp_path: Path) -> None:
    with blockstore.open(tmp_path) as store:
        store.create_bucket("docs").put("a", b"1")
    is_collecting = record_start("stat", "docs:a", "--store", str(tmp_path)).is_collecting
    assert not is_collecting["click"]
    assert not is_collecting["blockstore_cli.files.objects"]
    assert not is_collecting["blockstore.daemon.embedded"]


def test_collector_runs_during_a_command(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gc, "freeze", lambda: None)
    startup_gc.pause_collector()
    try:
        assert main.run(["bucket", "create", "docs", "--store", str(tmp_path)]) == 0
        assert gc.isenabled()
    finally:
        startup_gc.resume_collector()


def test_exit_waits_for_threads_and_exit_handlers_and_flushes_their_output() -> None:
    program = """
import atexit, sys, threading
from blockstore_cli import main, start

def command():
    atexit.register(print, "handler")
    threading.Thread(target=lambda: (threading.main_thread().join(), print("thread"))).start()
    sys.exit(0)

main.main = command
start.main()
"""
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert result.stdout.split() == ["thread", "handler"]
