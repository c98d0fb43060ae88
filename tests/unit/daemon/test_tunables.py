"""The daemon enables huge pages unless its environment disables them."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from blockstore.daemon import tunables

PROGRAM = """
import os, sys
from blockstore.daemon import tunables
tunables.CPU_INFO = os.devnull
print("begun", os.getpid(), flush=True)
tunables.reexec_with_tunables()
print(os.environ["GLIBC_TUNABLES"], *sys.argv[1:])
"""


@pytest.mark.parametrize(
    ("said", "n_begun", "then"),
    [
        (None, 2, "glibc.malloc.hugetlb=1"),
        ("glibc.malloc.check=1", 2, "glibc.malloc.check=1:glibc.malloc.hugetlb=1"),
        ("glibc.malloc.hugetlb=0", 1, "glibc.malloc.hugetlb=0"),
    ],
)
def test_process_reexecutes_once_with_same_arguments(said: str | None, n_begun: int, then: str) -> None:
    environment = {name: value for name, value in os.environ.items() if name != "GLIBC_TUNABLES"}
    if said is not None:
        environment["GLIBC_TUNABLES"] = said
    command = [sys.executable, "-c", PROGRAM, "two words", "--option"]
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as process:
        printed, _ = process.communicate(timeout=30)
    assert printed.splitlines() == [f"begun {process.pid}"] * n_begun + [f"{then} two words --option"]


@pytest.mark.parametrize(
    ("vendor", "family", "is_raised"),
    [("AuthenticAMD", 25, True), ("AuthenticAMD", 23, False), ("GenuineIntel", 25, False), (None, 0, False)],
)
def test_copy_threshold_is_raised_only_on_affected_cpus(tmp_path, monkeypatch, vendor, family, is_raised):
    monkeypatch.setattr(tunables, "CPU_INFO", tmp_path / "cpuinfo")
    if vendor:
        (tmp_path / "cpuinfo").write_text(f"processor\t: 0\nvendor_id\t: {vendor}\ncpu family\t: {family}\n")
    environment = tunables.with_tunables({})
    assert ("x86_rep_movsb_threshold" in environment["GLIBC_TUNABLES"]) == is_raised
    assert tunables.with_tunables(environment) == environment  # Otherwise, a daemon would restart forever.
    own = {"GLIBC_TUNABLES": "glibc.cpu.x86_rep_movsb_threshold=4096:glibc.malloc.hugetlb=0"}
    assert tunables.with_tunables(own) == own
