"""Random calls on two and three mounts, in every mode that allows a second mount."""

from __future__ import annotations

import pytest

from tests.support.mounts.fixtures import NUMBERS
from tests.support.mounts.shared_files import BUFFER_THRESHOLDS, Mismatch, SharedFiles
from tests.support.processes.release import released
from tests.support.seeds import seeds

MODES = {
    "default": [],
    "allow-other": ["--allow-other"],
    "sync": ["-o", "sync"],
    "stored-by-fsync": ["--stored-by-fsync"],
    "export": ["--export", "{}"],
    "export-stored-by-fsync": ["--export", "{}", "--stored-by-fsync"],
}
OPERATIONS_BY_FAULT = {
    "buffered truncation": ("open", "overwrite", "truncate", "allocate", "write", "fsync", "close"),
    "invisible file": ("create", "open", "write", "fsync", "close"),
    "stale open file": ("open", "write", "fsync", "read"),
}
OPERATIONS_BY_LATER_FAULT = {
    "buffered hole": ("open", "punch", "write", "fsync", "close"),
    "buffered zeros": ("open", "zero", "write", "fsync", "close"),
    "buffered ACL": ("set_acl", "write"),
}


@pytest.mark.parametrize("mode", MODES)
def test_mounts_agree_with_a_local_directory(store, store_path, mount, tmp_path, mode) -> None:
    tree = store.create_file_tree(mode)
    mounts = [
        mount(store_path, mode, *(option.format(tmp_path / f"state{number}") for option in MODES[mode]))
        for number in range(3)
    ]
    for seed in seeds(10):
        roots = [mounted.directory for mounted in mounts[: 2 + seed % 2]]
        SharedFiles(roots, tmp_path / str(seed), seed, is_batched="fsync" in mode).run(100)
    assert [mounted.end() for mounted in mounts] == [0, 0, 0]
    assert tree.check() == ([], 0)


@pytest.fixture(scope="module")
def released_roots(store, store_path, mount):
    store.create_file_tree("released")
    return [mount(store_path, "released", prefix=released("1756af66")).directory for _ in range(2)]


@pytest.fixture(scope="module")
def current_roots(home_mount, store_path, mount):
    return [home_mount.directory, mount(store_path, "home").directory]


@pytest.fixture(scope="module")
def later_released_roots(store, store_path, mount):
    store.create_file_tree("later")
    return [mount(store_path, "later", prefix=released("198fc47d")).directory for _ in range(2)]


def test_mounts_agree_around_the_limits_of_their_buffers(current_roots, tmp_path) -> None:
    operations = ("write", "append", "punch", "zero", "truncate", "clone", "map", "close", "read")
    for seed in seeds(2):
        local = tmp_path / f"s{next(NUMBERS)}"
        SharedFiles(current_roots, local, seed, thresholds=BUFFER_THRESHOLDS).run(40, operations)


def find_fault(released_roots, current_roots, tmp_path, operations) -> None:
    """Run sequences until one fails on the released mounts. All must pass on the current ones."""
    for seed in seeds(50):
        SharedFiles(current_roots, tmp_path / f"s{next(NUMBERS)}", seed).run(60, operations)
        try:
            SharedFiles(released_roots, tmp_path / f"s{next(NUMBERS)}", seed).run(60, operations)
        except Mismatch as mismatch:
            print(mismatch)
            return
    pytest.fail("No sequence found the fault.")


@pytest.mark.parametrize("fault", OPERATIONS_BY_FAULT)
def test_sequences_find_the_faults_of_release_0_3_0(released_roots, current_roots, tmp_path, fault) -> None:
    """Each set of operations can reach only one of the faults."""
    find_fault(released_roots, current_roots, tmp_path, OPERATIONS_BY_FAULT[fault])


@pytest.mark.parametrize("fault", OPERATIONS_BY_LATER_FAULT)
def test_sequences_find_the_faults_of_release_0_4_0(
    later_released_roots, current_roots, tmp_path, fault
) -> None:
    find_fault(later_released_roots, current_roots, tmp_path, OPERATIONS_BY_LATER_FAULT[fault])
