"""The ledger of an exported mount on a real disk: crashes, damage, lack of space and memory."""

from __future__ import annotations

import os
import random
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from blockstore.gateway.fuse.export.ledger import LEDGER_NAME, Ledger
from blockstore.ids import MiB

PROLOGUE = """
import os, re, signal, sys
from pathlib import Path
from blockstore.gateway.fuse.export.ledger import Ledger
ledger = Ledger(Path(sys.argv[1]), b"tree")
"""


def run_with_ledger(directory: Path, program: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", PROLOGUE + program, str(directory)]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False, timeout=120)


def make_storage_keys(numbers: range) -> dict[int, bytes]:
    return {number: b"e%040d" % number for number in numbers}


def test_entries_survive_a_kill(tmp_path: Path) -> None:
    result = run_with_ledger(tmp_path, "ledger.record({5: b'e5'}, {}); os.kill(os.getpid(), signal.SIGKILL)")
    assert result.returncode == -signal.SIGKILL
    with closing(Ledger(tmp_path, b"tree")) as ledger:
        assert ledger.read_storage_key(5) == b"e5"
        assert {path.stat().st_mode & 0o777 for path in tmp_path.iterdir()} == {0o600}


@pytest.mark.parametrize("difference", ["tree", "version"])
def test_a_foreign_ledger_is_replaced(tmp_path: Path, difference: str) -> None:
    with closing(Ledger(tmp_path, b"tree")) as ledger:
        ledger.record({5: b"e5"}, {})
    if difference == "version":
        with closing(sqlite3.connect(tmp_path / LEDGER_NAME)) as database:
            database.execute("PRAGMA user_version = 2")
    with closing(Ledger(tmp_path, b"other" if difference == "tree" else b"tree")) as ledger:
        ledger.record({6: b"e6"}, {})
        assert (ledger.read_storage_key(5), ledger.read_storage_key(6)) == (None, b"e6")


def test_a_ledger_in_use_is_left_alone(tmp_path: Path) -> None:
    with closing(Ledger(tmp_path, b"tree")) as first, closing(Ledger(tmp_path, b"tree")) as second:
        first.record({5: b"e5"}, {})
        assert second.read_storage_key(5) is None
        assert second.n_losses
        first.close()
        assert second.read_storage_key(5) == b"e5"


@pytest.mark.parametrize("seed", range(10))
def test_a_damaged_ledger_becomes_usable_again(tmp_path: Path, seed: int) -> None:
    storage_keys, rng = make_storage_keys(range(2_000)), random.Random(seed)
    with closing(Ledger(tmp_path, b"tree")) as ledger:
        ledger.record(storage_keys, {})
    with (tmp_path / LEDGER_NAME).open("r+b") as file:
        for _ in range(5):
            file.seek(rng.randrange((tmp_path / LEDGER_NAME).stat().st_size))
            file.write(rng.randbytes(rng.choice((1, 100, 5_000))))
    with closing(Ledger(tmp_path, b"tree")) as ledger:
        for number in storage_keys:
            ledger.read_storage_key(number)
        ledger.replace_range(b"e", b"f", storage_keys)
        assert {number: ledger.read_storage_key(number) for number in storage_keys} == storage_keys


@pytest.fixture
def small_disk(namespace: None, tmp_path: Path) -> Iterator[Path]:
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1m", "tmpfs", tmp_path], check=True)
    yield tmp_path
    subprocess.run(["umount", tmp_path], check=True)


def test_a_full_disk_loses_only_new_entries(small_disk: Path) -> None:
    with closing(Ledger(small_disk, b"tree")) as ledger:
        ledger.record({5: b"e5"}, {})
        (small_disk / "ballast").write_bytes(bytes(os.statvfs(small_disk).f_bavail * 4_096))
        ledger.record(make_storage_keys(range(10, 1_000)), {})
        assert ledger.n_losses
        assert (ledger.read_storage_key(5), ledger.read_storage_key(10)) == (b"e5", None)
        (small_disk / "ballast").unlink()
        ledger.record({10: b"e10"}, {})
        assert ledger.read_storage_key(10) == b"e10"


def test_a_million_entries_take_little_memory(tmp_path: Path) -> None:
    program = """
def read_peak(): return int(re.search(r"VmHWM:\\s*(\\d+)", Path("/proc/self/status").read_text())[1]) * 1024
before = read_peak()
for start in range(0, 1_000_000, 5_000):
    ledger.record({number: b"e%020d" % number for number in range(start, start + 5_000)}, {})
assert all(ledger.read_storage_key(number) == b"e%020d" % number for number in range(0, 1_000_000, 97))
print(read_peak() - before)
"""
    assert int(run_with_ledger(tmp_path, program).stdout) < 20 * MiB
    assert (tmp_path / LEDGER_NAME).stat().st_size > 50 * MiB
    (tmp_path / LEDGER_NAME).unlink()
