"""Recording what the `blockstore` command imports, in a process of its own."""

from __future__ import annotations

import json
import subprocess
import sys
from dataclasses import dataclass

_PROGRAM = """
import gc, json, sys

class Recorder:
    def find_spec(self, name, path, target=None):
        is_collecting.setdefault(name, gc.isenabled())

is_collecting = {}
sys.meta_path.insert(0, Recorder())
from blockstore_cli.start import main
try:
    main()
finally:
    print(json.dumps([list(sys.modules), is_collecting]), flush=True)
"""


@dataclass(frozen=True)
class StartRecord:
    modules: set[str]
    is_collecting: dict[str, bool]
    """For each module, whether the garbage collector was enabled when its import began."""


def record_start(*arguments: str) -> StartRecord:
    """Run a command that must succeed, and return what it imported."""
    result = subprocess.run([sys.executable, "-c", _PROGRAM, *arguments], capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    modules, is_collecting = json.loads(result.stdout.splitlines()[-1])
    return StartRecord(set(modules), is_collecting)
