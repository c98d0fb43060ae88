"""What a page has its reader type: up to `blockstore dev` into one terminal, the rest into another."""

from __future__ import annotations

import os
import re
import signal
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.support.paths import ROOT

BLOCK = re.compile(r"^```(sh|python)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
DEV = re.compile(r"^blockstore dev ", re.MULTILINE)
PRINTED = re.compile(r"^  (export BLOCKSTORE=tcp.*)$")
"""By `blockstore dev`, for the other terminal."""

SHOWING = """trap 'printf "\\n$ %s\\n" "$BASH_COMMAND"' DEBUG\n"""
"""Each command is shown before what it says."""


def terminals(document: str) -> tuple[str, str]:
    """The text for each terminal, as it stands on the page."""
    typed = [
        text if language == "sh" else f"python3 - <<'PYTHON'\n{text}PYTHON\n"
        for language, text in BLOCK.findall((ROOT / document).read_text())
    ]
    n_first = next((index for index, text in enumerate(typed, 1) if DEV.search(text)), len(typed))
    return "".join(typed[:n_first]), "".join(typed[n_first:])


def follow(
    first: str,
    second: str,
    shell: Sequence[str] = ("bash",),
    folder: Path = ROOT,
    env: Mapping[str, str] | None = None,
) -> None:
    """Type both texts, and Ctrl-C into the first terminal; CalledProcessError if a command fails."""
    command = [*shell, "-euo", "pipefail", "-c"]
    with subprocess.Popen(
        [*command, SHOWING + first],
        cwd=folder,
        env=env,
        stdout=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as terminal:
        assert terminal.stdout is not None
        try:
            for line in terminal.stdout:
                print(line, end="", flush=True)
                if printed := PRINTED.match(line):
                    typed = f"{SHOWING}{printed[1]}\n{second}"
                    subprocess.run([*command, typed], cwd=folder, env=env, check=True)
                    second = ""
                    os.killpg(terminal.pid, signal.SIGINT)
        except BaseException:
            os.killpg(terminal.pid, signal.SIGINT)
            raise
    if terminal.returncode or second:
        raise subprocess.CalledProcessError(terminal.returncode, first)
