"""Run earlier releases from the repository's history.

Each release is unpacked once into `.venv/releases/`. Some do not work on Python 3.15, so tests run them in
`.venv-released`, on the Python that their users have.
"""

from __future__ import annotations

import io
import os
import shutil
import subprocess
import sys
import tempfile
import zipfile
from pathlib import Path

from tests.support.paths import ROOT

COMMIT = "7dafc12"
RELEASE_CACHE = ROOT / ".venv" / "releases"
RELEASED_PYTHON = ROOT / ".venv-released" / "bin" / "python"
_REPLACE_PYTHON = """
command=("${@:2}")
for index in "${!command[@]}"; do
  [ "${command[index]}" != "$0" ] || { command[index]=$1; exec env "${command[@]}"; }
done
echo "The command does not run $0." >&2; exit 64
"""

CURRENT_SOURCE = ("env", "PYTHONSAFEPATH=1")
"""Command prefix that runs the current source, regardless of the working directory."""


def released(commit: str = COMMIT) -> tuple[str, ...]:
    """Return the prefix that makes a command of this Python run `commit`, on `RELEASED_PYTHON`."""
    assert RELEASED_PYTHON.exists(), "Earlier releases need their Python: `make .venv-released/installed`."
    return (*source_of(commit), "bash", "-c", _REPLACE_PYTHON, sys.executable, str(RELEASED_PYTHON))


def source_of(commit: str) -> tuple[str, ...]:
    """Return the command prefix that runs the source of `commit` on this Python, for comparisons."""
    directory = RELEASE_CACHE / commit
    if not directory.exists():
        _unpack(commit, directory)
    return (*CURRENT_SOURCE, f"PYTHONPATH={directory}{os.pathsep}{directory / 'cli'}")


def _unpack(commit: str, directory: Path) -> None:
    archived = subprocess.run(
        ["git", "archive", "--format=zip", commit, "blockstore", "cli"],
        cwd=ROOT, capture_output=True, check=False,
    )  # fmt: skip
    assert not archived.returncode, (
        f"This test runs release {commit} out of the repository's history, and git does not give it: "
        f"{archived.stderr.decode(errors='replace').strip()}. It needs a clone with its full history "
        "(`git fetch --unshallow` completes one); an archive of the source has none."
    )
    RELEASE_CACHE.mkdir(parents=True, exist_ok=True)
    part = Path(tempfile.mkdtemp(dir=RELEASE_CACHE))
    try:
        with zipfile.ZipFile(io.BytesIO(archived.stdout)) as source:
            source.extractall(part)
        part.rename(directory)
    except OSError:
        if not directory.exists():  # otherwise a concurrent run has unpacked it
            raise
    finally:
        shutil.rmtree(part, ignore_errors=True)
